//! Refuses a parameter that the API knows, in a place where it would have no effect, or with invalid text. Other unknown names are not checked here.
//!
//! The names come from the types of the handlers' arguments.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::{FromRequest, Query, Request, State, rejection::JsonRejection},
    middleware::Next,
    response::Response,
};
use percent_encoding::percent_decode_str;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::IgnoredAny;
use serde_json::Value;
use weft_cluster::{Code, Failure};

/// The query parameters and the fields of the bodies of all routes.
static KNOWN: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let routes = super::routes::table();
    let names = routes
        .parameters()
        .map(|names| [names.query, names.body.unwrap_or_default()]);
    names.flatten().flatten().collect()
});

/// The parameters of a route.
#[derive(Default)]
pub(super) struct ParameterNames {
    pub(super) query: Vec<String>,
    /// `None` if the route does not read its body.
    pub(super) body: Option<Vec<String>>,
}

impl ParameterNames {
    /// Fails if the API knows a name that this route does not read in this place.
    fn refuse_known(&self, name: &String, place: &str) -> Result<(), Failure> {
        let with_unit = format!("{name}_ms");
        if self
            .body
            .as_ref()
            .is_some_and(|body| body.contains(&with_unit))
        {
            let message = format!(
                "this route does not support `{name}` in the {place}; put `{with_unit}` in the body"
            );
            return Err(Failure::new(Code::BadRequest, message));
        }
        if !KNOWN.contains(name) {
            return Ok(());
        }
        let remedy = if self.query.contains(name) {
            "move it to the query"
        } else if self.body.as_ref().is_some_and(|body| body.contains(name)) {
            "move it to the body"
        } else {
            "it belongs to another route, see /v1/openapi.json"
        };
        let message = format!("this route does not support `{name}` in the {place}; {remedy}");
        Err(Failure::new(Code::BadRequest, message))
    }

    /// Fails if a parameter of this route is not UTF-8. Its extractor would replace the invalid bytes, so different keys would be equal.
    fn refuse_invalid_text(&self, query: &str) -> Result<(), Failure> {
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            let is_own = self.query.iter().any(|own| own == name);
            if is_own && percent_decode_str(value).decode_utf8().is_err() {
                let message = format!(
                    "`{name}` is not UTF-8; a binary key or prefix needs `encoding=base64`"
                );
                return Err(Failure::new(Code::BadRequest, message));
            }
        }
        Ok(())
    }
}

/// Returns the names of the fields of a struct.
pub(super) fn fields<T: JsonSchema>() -> Vec<String> {
    let schema = T::json_schema(&mut SchemaGenerator::default());
    let fields = schema.get("properties").and_then(Value::as_object);
    fields
        .into_iter()
        .flat_map(|fields| fields.keys().cloned())
        .collect()
}

/// Checks a request before its handler runs.
pub(super) async fn check(
    State(own): State<Arc<LazyLock<ParameterNames>>>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let Query(query) = Query::<Vec<(String, String)>>::try_from_uri(request.uri())?;
    for (name, _) in query.iter().filter(|(name, _)| !own.query.contains(name)) {
        own.refuse_known(name, "query")?;
    }
    own.refuse_invalid_text(request.uri().query().unwrap_or_default())?;
    if request.body().is_end_stream() || own.body.is_some() {
        return Ok(next.run(request).await);
    }
    let (head, body) = request.into_parts();
    let body = Bytes::from_request(Request::from_parts(head.clone(), body), &()).await;
    let body = body.map_err(JsonRejection::from)?;
    if let Ok(fields) = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&body) {
        for name in fields.keys() {
            own.refuse_known(name, "body")?;
        }
    }
    Ok(next.run(Request::from_parts(head, Body::empty())).await)
}
