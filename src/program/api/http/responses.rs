//! Response types that state their status and content, so that the OpenAPI document follows from the signature of a handler.

use std::{convert::Infallible, marker::PhantomData, time::Duration};

use axum::{
    Json,
    http::{StatusCode, header},
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
};
use futures_util::Stream;
use serde::Serialize;
use tokio::task::spawn_blocking;
use weft_cluster::{Code, Failure};

/// Interval at which an idle watch sends a comment.
pub(super) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(15);

/// A new object in JSON, with status 201.
pub(super) struct Created<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        (StatusCode::CREATED, Json(self.0)).into_response()
    }
}

/// A JSON object in the format of another specification.
pub(super) struct JsonObject(pub(super) serde_json::Value);

impl IntoResponse for JsonObject {
    fn into_response(self) -> Response {
        Json(self.0).into_response()
    }
}

/// A `T` in JSON. It is encoded in a thread that may block, so that other requests continue.
pub(super) struct LargeJson<T>(Response, PhantomData<T>);

impl<T: Serialize> LargeJson<T> {
    pub(super) async fn encode(
        build: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Self, Failure> {
        let encoded = spawn_blocking(|| Json(build()).into_response()).await;
        let response = encoded.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
        Ok(Self(response, PhantomData))
    }
}

impl<T> IntoResponse for LargeJson<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// Without this header, nginx holds events back until its buffer is full.
pub(super) const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");

/// Server-sent events whose data is a `T` in JSON.
pub(super) struct Events<T>(Response, PhantomData<T>);

impl<T> Events<T> {
    pub(super) fn new(
        events: impl Stream<Item = Result<Event, Infallible>> + Send + 'static,
    ) -> Self {
        let events = Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_EVERY));
        Self(([UNBUFFERED], events).into_response(), PhantomData)
    }
}

impl<T> IntoResponse for Events<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// Metrics in the text format of Prometheus.
pub(super) struct Exposition(pub(super) String);

impl IntoResponse for Exposition {
    fn into_response(self) -> Response {
        let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
        (kind, self.0).into_response()
    }
}
