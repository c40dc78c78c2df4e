//! Extractors for bodies, queries and paths, with errors in JSON.

use axum::{
    Json, Router,
    body::Bytes,
    extract::{FromRequest, FromRequestParts, Path, Query, Request, rejection::JsonRejection},
    http::{Method, Uri, request::Parts},
};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use weft_cluster::{Code, Failure};

use super::integers;

/// A JSON body.
pub(crate) struct Body<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let (head, body) = request.into_parts();
        let bytes = Bytes::from_request(Request::from_parts(head.clone(), body), state).await;
        let bytes = bytes.map_err(JsonRejection::from)?;
        let request = Request::from_parts(head, bytes.clone().into());
        let Json(body) = match Json::<T>::from_request(request, state).await {
            Err(rejection @ JsonRejection::JsonDataError(_)) => {
                Json::from_bytes(integers::in_json(&bytes).ok_or(rejection)?.as_bytes())?
            }
            parsed => parsed?,
        };
        Ok(Self(body))
    }
}

/// The query parameters.
pub(crate) struct QueryString<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + JsonSchema> FromRequestParts<S> for QueryString<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Failure> {
        let Query(query) = Query::try_from_uri(&parts.uri).or_else(|rejection| {
            let query = integers::in_query::<T>(parts.uri.query().unwrap_or_default());
            let uri = format!("/?{query}").parse().or(Err(rejection))?;
            Query::try_from_uri(&uri)
        })?;
        Ok(Self(query))
    }
}

/// The path parameters.
pub(crate) struct PathParams<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for PathParams<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let Path(path) = Path::<T>::from_request_parts(parts, state).await?;
        Ok(Self(path))
    }
}

/// Adds error responses in JSON for unknown routes and methods.
#[doc(hidden)]
pub fn with_fallbacks(routes: Router) -> Router {
    routes
        .method_not_allowed_fallback(no_such_method)
        .fallback(no_such_route)
}

async fn no_such_route(uri: Uri) -> Failure {
    let message = format!("there is no route {}", uri.path());
    Failure::new(Code::NoSuchRoute, message)
}

async fn no_such_method(method: Method, uri: Uri) -> Failure {
    let message = format!("{} does not support the method {method}", uri.path());
    Failure::new(Code::MethodNotAllowed, message)
}
