//! Reads the body of each request before its handler runs, and refuses one that is too long.
//!
//! Many handlers need no body. If they answered before the client has sent it, the server would close the connection, which the
//! client may want to use again.

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::header::CONNECTION,
    middleware::Next,
    response::{IntoResponse, Response},
};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use weft_cluster::{BODY_MAX, Code, Failure, too_large};

/// Runs the handler with the complete body.
pub(super) async fn read_first(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    match read(body).await {
        Ok(body) => next.run(Request::from_parts(head, body)).await,
        // No request can follow the unread rest of the body.
        Err(failure) => ([(CONNECTION, "close")], failure).into_response(),
    }
}

async fn read(body: Body) -> Result<Body, Failure> {
    if body.size_hint().lower() > BODY_MAX as u64 {
        return Err(too_large());
    }
    match Limited::new(body, BODY_MAX).collect().await {
        Ok(read) => Ok(read.to_bytes().into()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        Err(error) => {
            let message = format!("cannot read the body of the request: {error}");
            Err(Failure::new(Code::BadRequest, message))
        }
    }
}
