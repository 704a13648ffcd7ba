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
use sustain_base::error_chain;
use sustain_proto::limits::PACK_BYTES_MAX;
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
        #[expect(deprecated, reason = "packs are encrypted already, and need no post-quantum key exchange")]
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
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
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
        let body = body.map_err(|error| repeatable(&*error))?.to_bytes();
        if is_listing {
            return Ok(Response::from_parts(
                parts,
                without_foreign_names(&String::from_utf8_lossy(&body)).into(),
            ));
        }
        Ok(Response::from_parts(parts, body.into()))
    }
}

/// Removes the entries of other programs from a listing. The S3 client rejects a whole listing if one name has a
/// control character or an empty component.
pub(crate) fn without_foreign_names(listing: &str) -> String {
    let objects = retain_entries(listing, "Contents", "Key");
    retain_entries(&objects, "CommonPrefixes", "Prefix")
}

/// Removes each `entry` whose `name` has a character or a component that no location and no object can have.
fn retain_entries(listing: &str, entry: &str, name: &str) -> String {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let is_component =
        |part: &str| !part.is_empty() && !part.starts_with('.') && part.chars().all(is_allowed);
    let start = format!("<{entry}>");
    let mut parts = listing.split(&start);
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (element, rest) = part.split_once(&format!("</{entry}>")).unwrap_or((part, ""));
        let (_, path) = element.split_once(&format!("<{name}>")).unwrap_or_default();
        let (path, _) = path.split_once('<').unwrap_or_default();
        if path.strip_suffix('/').unwrap_or(path).split('/').all(is_component) {
            kept += &start;
            kept += part;
        } else {
            kept += rest;
        }
    }
    kept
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_loses_only_the_names_that_the_client_would_reject() {
        let object = |name| format!("<Contents><Key>{name}</Key><Size>1</Size></Contents>");
        let directory = |name| format!("<CommonPrefixes><Prefix>{name}/</Prefix></CommonPrefixes>");
        let listing =
            |entries: &[String]| format!("<R><Prefix>a/</Prefix>{}<Next>x</Next></R>", entries.concat());
        let own = [object("a/web.01/summary.json"), directory("a/web.01")];
        let mut all = own.to_vec();
        for name in ["a/Icon&#xD;", "a//b", "a/../b", "a/B\u{fffd}cher"] {
            all.insert(1, object(name));
            all.push(directory(name));
        }
        assert_eq!(without_foreign_names(&listing(&all)), listing(&own));
    }
}
