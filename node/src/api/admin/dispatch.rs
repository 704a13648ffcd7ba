//! Connects the typed handlers of the admin routes to HTTP.
//!
//! Axum compiles a stack of services for each type of handler. All handlers are therefore boxed into one type, and the
//! generic functions here do no more than decode and encode.

use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, FromRequest, Query, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use axum::{Json, Router};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::routes::{Endpoint, Get, Octets, Post, Stream, Upload};
use super::state::AdminState;
use crate::failure::Failure;
use crate::{exit, limits};

type Shared = Arc<AdminState>;

/// The response of a handler that has started.
type Pending = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Decodes a request's URI and its body `B`, and starts the work.
type Start<B> = Arc<dyn Fn(Shared, &Uri, B) -> Result<Pending, Failure> + Send + Sync>;

#[derive(Clone)]
enum Handler {
    /// The handler gets a complete JSON body.
    Json(Start<Bytes>),
    /// The handler reads the body itself, if at all.
    Raw(Start<Body>),
}

/// The future of a handler whose response is `R`.
pub(super) trait Reply<R>: Future<Output = Result<R, Failure>> + Send + 'static {}

impl<R, F: Future<Output = Result<R, Failure>> + Send + 'static> Reply<R> for F {}

/// The handler of each route.
#[derive(Default)]
pub(super) struct Handlers(Vec<(Endpoint, Handler)>);

impl Handlers {
    /// Serves a `GET` route that ignores its query.
    pub(super) fn get<R: Serialize, F: Reply<R>>(&mut self, route: Get<(), R>, handle: fn(Shared) -> F) {
        let handler = Handler::Raw(Arc::new(move |state, _, _| Ok(respond(handle(state)))));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a `GET` route with a query.
    pub(super) fn query<Q: DeserializeOwned + 'static, R: Serialize, F: Reply<R>>(
        &mut self,
        route: Get<Q, R>,
        handle: fn(Shared, Q) -> F,
    ) {
        let handler = Handler::Raw(Arc::new(move |state, uri, _| Ok(respond(handle(state, query(uri)?)))));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a `POST` route that ignores its query.
    pub(super) fn post<B: DeserializeOwned, R: Serialize, F: Reply<R>>(
        &mut self,
        route: Post<B, R>,
        handle: impl Fn(Shared, B) -> F + Send + Sync + 'static,
    ) {
        let handler = Handler::Json(Arc::new(move |state, _, body| Ok(respond(handle(state, json(&body)?)))));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a `POST` route with a query. The handler may check the body before it rejects a malformed query.
    pub(super) fn post_with_query<Q, B, R: Serialize, F: Reply<R>>(
        &mut self,
        route: Post<B, R, Q>,
        handle: fn(Shared, Result<Q, Failure>, B) -> F,
    ) where
        Q: DeserializeOwned + 'static,
        B: DeserializeOwned + 'static,
    {
        let handler = Handler::Json(Arc::new(move |state, uri, body| {
            Ok(respond(handle(state, query(uri), json(&body)?)))
        }));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a route whose handler reads an upload.
    pub(super) fn upload<R: Serialize, F: Reply<R>>(
        &mut self,
        route: Post<Upload, R>,
        handle: fn(Shared, Body) -> F,
    ) {
        let handler = Handler::Raw(Arc::new(move |state, _, body| Ok(respond(handle(state, body)))));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a route with a query, whose handler reads raw bytes.
    pub(super) fn octets<Q: DeserializeOwned + 'static, R: Serialize, F: Reply<R>>(
        &mut self,
        route: Post<Octets, R, Q>,
        handle: fn(Shared, Q, Body) -> F,
    ) {
        let handler =
            Handler::Raw(Arc::new(move |state, uri, body| Ok(respond(handle(state, query(uri)?, body)))));
        self.0.push((route.endpoint, handler));
    }

    /// Serves a route whose handler returns a stream.
    pub(super) fn stream<B: DeserializeOwned + 'static>(
        &mut self,
        route: Post<B, Stream>,
        handle: fn(Shared, B) -> Body,
    ) {
        let handler = Handler::Json(Arc::new(move |state, _, body| {
            let response = Response::new(handle(state, json(&body)?));
            Ok(Box::pin(std::future::ready(response)))
        }));
        self.0.push((route.endpoint, handler));
    }

    pub(super) fn into_router(self, state: Shared) -> Router {
        let mut router = Router::new();
        for (endpoint, handler) in self.0 {
            let method = if endpoint.method == Method::GET { MethodFilter::GET } else { MethodFilter::POST };
            let serve = move |State(state): State<Shared>, request: Request| handler.serve(state, request);
            router = router.route(endpoint.path, on(method, serve));
        }
        router.layer(DefaultBodyLimit::max(limits::ADMIN_BODY_BYTES_MAX)).with_state(state)
    }
}

impl Handler {
    async fn serve(self, state: Shared, request: Request) -> Result<Response, Failure> {
        let uri = request.uri().clone();
        let pending = match self {
            Self::Json(start) => {
                let body = read_json_body(request).await?;
                start(state, &uri, body)?
            }
            Self::Raw(start) => start(state, &uri, request.into_body())?,
        };
        Ok(pending.await)
    }
}

/// Reads a body after checking its content type, and up to the limit.
async fn read_json_body(request: Request) -> Result<Bytes, Failure> {
    // Axum checks a content type only while it extracts a value, so it gets the headers with a trivial body.
    let mut probe = Request::new(Body::from("null"));
    probe.headers_mut().clone_from(request.headers());
    let Json(()) = Json::from_request(probe, &()).await.map_err(|error| malformed(error.body_text()))?;
    Bytes::from_request(request, &()).await.map_err(|error| malformed(error.body_text()))
}

fn json<B: DeserializeOwned>(body: &[u8]) -> Result<B, Failure> {
    match Json::from_bytes(body) {
        Ok(Json(call)) => Ok(call),
        Err(error) => Err(malformed(error.body_text())),
    }
}

fn query<Q: DeserializeOwned>(uri: &Uri) -> Result<Q, Failure> {
    match Query::try_from_uri(uri) {
        Ok(Query(query)) => Ok(query),
        Err(error) => Err(malformed(error.body_text())),
    }
}

fn malformed(why: String) -> Failure {
    Failure::new(exit::USAGE, why)
}

fn respond<R: Serialize>(reply: impl Reply<R>) -> Pending {
    Box::pin(async move {
        match reply.await {
            Ok(value) => json_response(StatusCode::OK, serde_json::to_vec(&value)),
            Err(failure) => failure.into_response(),
        }
    })
}

fn json_response(status: StatusCode, encoded: serde_json::Result<Vec<u8>>) -> Response {
    match encoded {
        Ok(body) => (status, [(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.exit_code {
            exit::USAGE => StatusCode::BAD_REQUEST,
            exit::NOT_FOUND => StatusCode::NOT_FOUND,
            exit::BUSY => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        json_response(status, serde_json::to_vec(&self))
    }
}

#[cfg(test)]
mod tests {
    use crate::api::admin::{routes, server};

    #[test]
    fn every_route_has_one_handler() {
        let handlers = server::handlers().0;
        for route in routes::all() {
            let found = handlers.iter().filter(|(it, _)| it.method == route.method && it.path == route.path);
            assert_eq!(found.count(), 1, "{route:?}");
        }
    }
}
