//! The HTTP client below the S3 client. The library's own cannot pace a request, and has only a total timeout, which
//! a large pack on a slow uplink would exceed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::{Response, StatusCode, Uri};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector as TcpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpService,
};
use rustls::{ClientConfig, RootCertStore};
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_store::error_chain;
use tokio::net::TcpStream;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};

use crate::limits;
use crate::socket::Socket;

type Connector = HttpsConnector<BoxCloneSyncService<Uri, TokioIo<Socket>, BoxError>>;

/// A pool of connections. It follows no redirects and uses no proxy, so it contacts only the configured server.
#[derive(Debug, Clone)]
pub(crate) struct Http(Client<Connector, HttpRequestBody>);

impl Http {
    /// Creates the pool for an endpoint. A server's certificate must lead to one of the system's roots.
    pub(crate) fn new(
        endpoint: &str,
        rate_bytes: Option<u64>,
        sent_bytes: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        let mut tcp = TcpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(limits::CONNECT_TIMEOUT));
        let pace = move |stream: TokioIo<TcpStream>| {
            TokioIo::new(Socket::new(stream.into_inner(), rate_bytes, sent_bytes))
        };
        let paced = BoxCloneSyncService::new(tcp.map_response(pace).map_err(BoxError::from));
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let tls = if endpoint.starts_with("https:") {
            tls.with_native_roots()?
        } else {
            tls.with_root_certificates(RootCertStore::empty())
        };
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth());
        let connector = connector.https_or_http().enable_http1().wrap_connector(paced);
        Ok(Self(
            Client::builder(TokioExecutor::new()).pool_idle_timeout(limits::IDLE_TIMEOUT).build(connector),
        ))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.request(request).await.map_err(|error| repeatable(&error))?;
        if !response.status().is_success() {
            return Ok(refusal(response).await);
        }
        let (parts, body) = response.into_parts();
        // The caller recognises an oversized object by its headers.
        if body.size_hint().lower() > PACK_BYTES_MAX {
            return Ok(Response::from_parts(parts, Vec::new().into()));
        }
        // The body is read here, because the S3 client does not retry a listing that breaks off.
        let body = Limited::new(body, PACK_BYTES_MAX as usize).collect().await;
        Ok(Response::from_parts(parts, body.map_err(|error| repeatable(&*error))?.to_bytes().into()))
    }
}

/// Gives a transport error the kind that the S3 client always retries. All requests of the archive are idempotent.
fn repeatable(error: &(dyn std::error::Error + 'static)) -> HttpError {
    HttpError::new(HttpErrorKind::Request, io::Error::other(error_chain(error)))
}

/// Reduces an error document to its code and message, because the rest can repeat the key's ID and the signature.
async fn refusal(response: Response<Incoming>) -> HttpResponse {
    let (mut parts, body) = response.into_parts();
    let body = Limited::new(body, limits::ERROR_BYTES_MAX).collect().await.unwrap_or_default().to_bytes();
    let document = String::from_utf8_lossy(&body);
    let code = field(&document, "Code");
    // S3 reports a slow upload with status 400, which the client would not retry.
    if code == "RequestTimeout" {
        parts.status = StatusCode::REQUEST_TIMEOUT;
    }
    Response::from_parts(parts, format!("{code} {}", field(&document, "Message")).into())
}

/// The text of an element of an S3 error document; empty if there is none.
pub(crate) fn field(document: &str, element: &str) -> String {
    let (_, rest) = document.split_once(&format!("<{element}>")).unwrap_or_default();
    rest.chars().take_while(|character| *character != '<').take(limits::ERROR_FIELD_CHARACTERS_MAX).collect()
}
