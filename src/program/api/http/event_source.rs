//! Watches with `eventsource=true`: replaces the errors after which a standard `EventSource` would keep an outdated copy.
//!
//! Such a client reconnects after the end of a stream, but never after a status other than 200 (WHATWG HTML §9.2.3).

use std::time::Duration;

use axum::{
    body::Body,
    extract::{Query, Request},
    http::{
        Method,
        header::{CACHE_CONTROL, CONTENT_TYPE},
        request::Parts,
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures_util::{Stream, StreamExt, stream};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use weft_cluster::{Code, Failure};

use super::{responses::KEEP_ALIVE_EVERY, routes::last_seen};

/// Pause between two attempts to start a watch on a node that is not ready.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Makes a client discard its copy and its position. Its next request then gets the error. An empty id would not
/// do that, because the `EventSource` of Node.js ignores it.
const DISCARD: &str = "data: {\"event\":\"lagged\"}\nevent: lagged\nid: none\n\n";

/// The parameter that all watches have.
#[derive(Deserialize, JsonSchema)]
pub(super) struct EventSourceQuery {
    /// For a standard `EventSource`: each event has its type in the field `event`, and the watch waits instead of failing with 503.
    #[serde(default)]
    pub(super) eventsource: bool,
}

/// Runs a request. It is a layer of the server, because a starting daemon answers without the routes.
pub(super) async fn replace_errors(request: Request, next: Next) -> Response {
    if !is_requested(&request) {
        return next.run(request).await;
    }
    let (head, _unused) = request.into_parts();
    let response = attempt(&head, &next).await;
    let Some(failure) = response.extensions().get::<Failure>() else {
        return response;
    };
    let position = last_seen(&head.headers);
    let body = if failure.code == Code::NotReady {
        let parts = stream::iter([notice(failure, position)]).chain(when_ready(head, next));
        Body::from_stream(parts.flat_map(Body::into_data_stream))
    } else if response.status().is_server_error() {
        // A client without a free watch must not occupy a connection, so it waits by reconnecting.
        notice(failure, position)
    } else if failure.code == Code::NoSuchNetwork && position.is_some() {
        Body::from(DISCARD)
    } else {
        return response;
    };
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, [super::responses::UNBUFFERED], body).into_response()
}

fn is_requested(request: &Request) -> bool {
    request.method() == Method::GET
        && request.uri().path().starts_with("/v1/watch")
        && Query::<EventSourceQuery>::try_from_uri(request.uri())
            .is_ok_and(|query| query.eventsource)
}

async fn attempt(head: &Parts, next: &Next) -> Response {
    let request = Request::from_parts(head.clone(), Body::empty());
    next.clone().run(request).await
}

/// Returns a comment with the error. It repeats the client's position, which the first empty line of a stream would reset.
fn notice(failure: &Failure, position: Option<u64>) -> Body {
    let id = position.map_or_else(String::new, |position| format!("id: {position}\n"));
    format!(": {}: {failure}\n{id}\n", failure.code.as_str()).into()
}

/// Returns comments until the node is ready, and then the watch. Another error ends the stream, so that the client reconnects.
fn when_ready(head: Parts, next: Next) -> impl Stream<Item = Body> {
    let ready = Box::pin(async move {
        loop {
            sleep(RETRY_AFTER).await;
            let response = attempt(&head, &next).await;
            match response.extensions().get::<Failure>() {
                Some(failure) if failure.code == Code::NotReady => {}
                Some(_) => return None,
                None => return Some(response.into_body()),
            }
        }
    });
    stream::unfold(Some(ready), |ready| async move {
        let mut ready = ready?;
        match timeout(KEEP_ALIVE_EVERY, &mut ready).await {
            Ok(watch) => Some((watch?, None)),
            Err(_idle) => Some((Body::from(":\n\n"), Some(ready))),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use axum::{Router, body::to_bytes, middleware::from_fn};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;

    use super::*;

    const WATCH: &str = "/v1/watch?eventsource=true";

    #[tokio::test(start_paused = true)]
    async fn watch_waits_with_comments_until_the_node_is_ready() {
        let answer = get(WATCH, Some(7), vec![Code::NotReady; 40]).await;

        let expected = ": not_ready: why\nid: 7\n\n:\n\ndata: watch\n\n";
        assert_eq!(answer, (200, expected.to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn other_error_during_the_wait_ends_the_stream() {
        let answer = get(WATCH, None, vec![Code::NotReady, Code::NoSuchNetwork]).await;

        assert_eq!(answer, (200, ": not_ready: why\n\n".to_owned()));
    }

    #[tokio::test]
    async fn other_error_of_the_server_lets_the_client_reconnect() {
        for code in [Code::Busy, Code::Stopped, Code::NoLeader, Code::Failed] {
            let answer = get(WATCH, Some(7), vec![code]).await;

            let expected = format!(": {}: why\nid: 7\n\n", code.as_str());
            assert_eq!(answer, (200, expected));
        }
    }

    #[tokio::test]
    async fn other_requests_and_errors_of_the_client_keep_their_status() {
        for (uri, code) in [
            ("/v1/watch", Code::NotReady),
            ("/v1/watch?eventsource=false", Code::Busy),
            ("/v1/status?eventsource=true", Code::NotReady),
            (WATCH, Code::BadRequest),
            (WATCH, Code::NoSuchNetwork),
        ] {
            let (status, _) = get(uri, None, vec![code]).await;

            assert_eq!(status, code.status().as_u16(), "{uri}");
        }
    }

    /// Returns the status and the body from a handler that fails with these errors, and then succeeds.
    async fn get(uri: &str, position: Option<u64>, errors: Vec<Code>) -> (u16, String) {
        let calls = Arc::new(AtomicUsize::new(0));
        let handler = async move || match errors.get(calls.fetch_add(1, Ordering::Relaxed)) {
            Some(&code) => Err(Failure::new(code, "why")),
            None => Ok("data: watch\n\n"),
        };
        let routes = Router::new()
            .fallback(handler)
            .layer(from_fn(replace_errors));
        let mut request = Request::get(uri);
        if let Some(position) = position {
            request = request.header("last-event-id", position);
        }
        let request = request.body(Body::empty()).unwrap();
        let Ok(response) = TowerToHyperService::new(routes).call(request).await;
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        (status, String::from_utf8(body.into()).unwrap())
    }
}
