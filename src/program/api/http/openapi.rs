//! `GET /v1/openapi.json`: an OpenAPI 3.1 document, generated from the types of the handlers' arguments and results.

use axum::{Json, extract::State, http::HeaderMap, response::NoContent};
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};
use weft_cluster::{ErrorBody, Failure};

use super::{
    extract::{Body, PathParams, QueryString},
    parameters::{ParameterNames, fields},
    responses::{Created, Events, Exposition, JsonObject, LargeJson},
    route_help::DESCRIPTIONS,
    schema_forms::{allow_unknown_values, enumerations, simplify},
};

/// A route with one method.
pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) summary: &'static str,
    pub(super) describe: fn(&mut OperationBuilder<'_>),
    pub(super) parameters: fn() -> ParameterNames,
}

/// The description of an operation while it is built.
pub(super) struct OperationBuilder<'a> {
    path: &'a str,
    /// Schemas of requests, in which a field with a default value is optional.
    requests: &'a mut SchemaGenerator,
    /// Schemas of responses, in which only a field that can be omitted is optional.
    responses: &'a mut SchemaGenerator,
    parameters: Vec<Value>,
    object: Value,
}

/// Returns the document for these operations.
pub(super) fn document<'a>(operations: impl Iterator<Item = &'a Operation>) -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    settings.transforms.push(Box::new(simplify));
    let mut requests = settings.clone().for_deserialize().into_generator();
    let mut responses = settings.for_serialize().into_generator();
    let mut paths = json!({});
    for operation in operations {
        let id = operation.summary.to_lowercase().replace(' ', "_");
        let mut description = OperationBuilder {
            path: &operation.path,
            requests: &mut requests,
            responses: &mut responses,
            parameters: Vec::new(),
            object: json!({ "operationId": id, "summary": operation.summary }),
        };
        let help = DESCRIPTIONS
            .iter()
            .find(|(summary, _)| *summary == operation.summary);
        if let Some((_, text)) = help {
            description.object["description"] = json!(text);
        }
        (operation.describe)(&mut description);
        description.object["parameters"] = description.parameters.into();
        paths[&operation.path][operation.method] = description.object;
    }
    // For a type in both, the schema of requests applies: it also accepts every response.
    let mut schemas = responses.take_definitions(true);
    let of_responses = Vec::from_iter(schemas.keys().cloned());
    schemas.extend(requests.take_definitions(true));
    let enumerations = enumerations(&schemas);
    for name in &of_responses {
        if let Ok(schema) = <&mut Schema>::try_from(&mut schemas[name]) {
            allow_unknown_values(schema, &enumerations);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Weft",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The control API of a node. New versions add fields, error codes and values of other enumerations.",
        },
        "paths": paths,
        "components": { "schemas": schemas },
    })
}

impl OperationBuilder<'_> {
    fn add_response(&mut self, status: &str, text: &str, media_type: &str, schema: Value) {
        self.object["responses"][status] =
            json!({ "description": text, "content": { media_type: { "schema": schema } } });
    }

    fn add_json<T: JsonSchema>(&mut self, status: &str, text: &str) {
        let schema = self.responses.subschema_for::<T>();
        self.add_response(status, text, "application/json", schema.into());
    }

    /// Adds the parameters of the path. `schema` describes the only one, or a tuple of all.
    fn add_path(&mut self, schema: &Schema) {
        let segments = self.path.split('/');
        let names = segments.filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        for (at, name) in names.enumerate() {
            let tuple = schema.get("prefixItems");
            let schema = tuple.map_or(schema.as_value(), |items| &items[at]);
            let parameter =
                json!({ "name": name, "in": "path", "required": true, "schema": schema });
            self.parameters.push(parameter);
        }
    }

    /// Adds a query parameter for each field of a struct.
    fn add_query(&mut self, schema: &Schema) {
        let required = schema.get("required").and_then(Value::as_array);
        let fields = schema.get("properties").and_then(Value::as_object);
        for (name, field) in fields.into_iter().flatten() {
            let mut field = field.as_object().cloned().unwrap_or_default();
            let text = field.remove("description").unwrap_or_else(|| "".into());
            self.parameters.push(json!({
                "name": name,
                "in": "query",
                "description": text,
                "required": required.is_some_and(|all| all.iter().any(|one| one == name)),
                "schema": without_null(field),
            }));
        }
    }
}

/// Converts the schema of `Option<T>` to that of `T`: a query omits a parameter instead of sending `null`.
fn without_null(mut schema: Map<String, Value>) -> Value {
    if let Some(alternatives) = schema.get("anyOf") {
        return alternatives[0].clone();
    }
    if let Some(types) = schema.get_mut("type").filter(|types| types.is_array()) {
        *types = types[0].clone();
    }
    schema.retain(|_, value| !value.is_null());
    schema.into()
}

/// A handler whose arguments `A` and result can be described.
pub(super) trait HandlerSignature<A> {
    fn describe(description: &mut OperationBuilder<'_>);

    fn parameters() -> ParameterNames;
}

macro_rules! signatures {
    ($(($($argument:ident),*))*) => {$(
        impl<F, R, $($argument: Describe),*> HandlerSignature<($($argument,)*)> for F
        where
            F: Fn($($argument),*) -> R,
            R: Future<Output: Describe>,
        {
            fn describe(description: &mut OperationBuilder<'_>) {
                $($argument::add_to(description);)*
                R::Output::add_to(description);
            }

            fn parameters() -> ParameterNames {
                let names = ParameterNames::default();
                $(let names = $argument::add_names(names);)*
                names
            }
        }
    )*};
}

signatures! { () (A) (A, B) (A, B, C) (A, B, C, D) }

/// An argument or the result of a handler.
trait Describe {
    fn add_to(_description: &mut OperationBuilder<'_>) {}

    fn add_names(names: ParameterNames) -> ParameterNames {
        names
    }
}

impl<S> Describe for State<S> {}

/// Handlers read only this header.
impl Describe for HeaderMap {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.parameters.push(json!({
            "name": "Last-Event-ID",
            "in": "header",
            "description": "Resume after this revision. Overrides `from`.",
            "schema": { "type": "string" },
        }));
    }
}

impl<T: JsonSchema> Describe for PathParams<T> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        let schema = description.requests.subschema_for::<T>();
        description.add_path(&schema);
    }
}

impl<T: JsonSchema> Describe for QueryString<T> {
    fn add_names(names: ParameterNames) -> ParameterNames {
        ParameterNames {
            query: fields::<T>(),
            ..names
        }
    }

    fn add_to(description: &mut OperationBuilder<'_>) {
        let mut schema = T::json_schema(description.requests);
        simplify(&mut schema);
        description.add_query(&schema);
    }
}

impl<T: JsonSchema> Describe for Body<T> {
    fn add_names(names: ParameterNames) -> ParameterNames {
        ParameterNames {
            body: Some(fields::<T>()),
            ..names
        }
    }

    fn add_to(description: &mut OperationBuilder<'_>) {
        let schema = description.requests.subschema_for::<T>();
        description.object["requestBody"] =
            json!({ "required": true, "content": { "application/json": { "schema": schema } } });
    }
}

impl<T: Describe> Describe for Result<T, Failure> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        T::add_to(description);
        description.add_json::<ErrorBody>("4XX", "The request was rejected.");
        description.add_json::<ErrorBody>("5XX", "The request failed.");
    }
}

impl<T: JsonSchema> Describe for Json<T> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.add_json::<T>("200", "Success.");
    }
}

impl Describe for JsonObject {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.add_json::<Map<String, Value>>("200", "Success.");
    }
}

impl<T: JsonSchema> Describe for LargeJson<T> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.add_json::<T>("200", "Success.");
    }
}

impl<T: JsonSchema> Describe for Created<T> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.add_json::<T>("201", "The new object.");
    }
}

impl Describe for NoContent {
    fn add_to(description: &mut OperationBuilder<'_>) {
        description.object["responses"]["204"] = json!({ "description": "Success." });
    }
}

impl Describe for Exposition {
    fn add_to(description: &mut OperationBuilder<'_>) {
        let text = "The text format of Prometheus.";
        description.add_response("200", text, "text/plain", json!({ "type": "string" }));
    }
}

impl<T: JsonSchema> Describe for Events<T> {
    fn add_to(description: &mut OperationBuilder<'_>) {
        let schema = description.responses.subschema_for::<T>();
        let text = "Server-sent events without an end. The schema describes the data of one event.";
        description.add_response("200", text, "text/event-stream", schema.into());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Map, Value, json};

    use crate::http::{route_help::DESCRIPTIONS, routes::table};

    #[test]
    fn operations_have_unique_ids() {
        let mut ids = BTreeSet::new();

        let document = table().document();

        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let id = operation["operationId"].as_str();
                assert!(ids.insert(id), "{method} {path}");
            }
        }
    }

    #[test]
    fn only_watches_that_resume_offer_the_header_for_that() {
        let document = table().document();

        let offers = |path: &str| {
            document["paths"][path]
                .to_string()
                .contains("Last-Event-ID")
        };

        let paths = ["/v1/watch", "/v1/watch/members", "/v1/watch/cluster"];
        assert_eq!(paths.map(offers), [true, true, false]);
    }

    #[test]
    fn each_description_belongs_to_a_route() {
        let document = table().document().to_string();

        for &(summary, text) in DESCRIPTIONS {
            assert!(document.contains(text), "no route is called {summary}");
        }
    }

    #[test]
    fn each_error_code_is_described_with_its_status() {
        let document = table().document();

        let codes = &document["components"]["schemas"]["Code"];
        let text = codes["description"].as_str().unwrap();
        for code in codes["enum"].as_array().unwrap() {
            let start = format!("- `{}`: ", code.as_str().unwrap());
            let line = text.lines().find(|line| line.starts_with(&start));
            assert!(line.unwrap().contains("HTTP status"), "{code}");
        }
    }

    #[test]
    fn document_has_no_form_that_generators_refuse_or_misread() {
        let document = table().document();

        for part in parts(&document) {
            let variants = part["oneOf"].as_array().map_or(&[][..], Vec::as_slice);
            assert!(
                variants.iter().all(|variant| variant["const"].is_null()),
                "{part}"
            );
            assert!(
                variants.is_empty() || part["properties"].is_null(),
                "{part}"
            );
            assert!(part["properties"]["state"]["const"].is_null(), "{part}");
            assert!(part["patternProperties"].is_null(), "{part}");
            // Responses and properties also have this key.
            let is_schema = part["type"].is_string() || part["$ref"].is_string();
            assert!(!is_schema || !part["default"].is_object(), "{part}");
            assert!(!part["format"].to_string().starts_with("\"uint"), "{part}");
            assert!(part["anyOf"][0]["type"] != "string", "{part}");
            assert!(!part["schema"].is_boolean(), "{part}");
        }
    }

    #[test]
    fn each_enumeration_in_a_response_allows_unknown_values() {
        let document = table().document();
        let responses = parts(&document["paths"]).into_iter();
        let mut pending = Vec::from_iter(responses.map(|part| &part["responses"]));
        let mut seen = BTreeSet::new();

        while let Some(schema) = pending.pop() {
            assert!(schema["enum"].is_null(), "{schema}");
            if schema["anyOf"][1] == json!({ "type": "string" }) {
                continue;
            }
            pending.extend(children(schema));
            if let Some(target) = schema["$ref"].as_str()
                && seen.insert(target)
            {
                pending.push(document.pointer(&target[1..]).unwrap());
            }
        }

        assert!(seen.contains("#/components/schemas/Failure"));
    }

    #[test]
    fn no_schema_is_numbered_because_of_a_duplicate_name() {
        let document = table().document();

        for name in document["components"]["schemas"]
            .as_object()
            .unwrap()
            .keys()
        {
            assert!(!name.ends_with('2'), "{name}: add #[schemars(rename)]");
        }
    }

    /// Returns a value and all values in it.
    fn parts(value: &Value) -> Vec<&Value> {
        let inner = children(value).flat_map(parts);
        inner.chain([value]).collect()
    }

    fn children(value: &Value) -> impl Iterator<Item = &Value> {
        let fields = value.as_object().into_iter().flat_map(Map::values);
        fields.chain(value.as_array().into_iter().flatten())
    }
}
