//! Rewrites the schemas of the OpenAPI document in the forms that client generators support.

use std::collections::BTreeSet;

use schemars::{
    Schema,
    transform::{RecursiveTransform, Transform, transform_subschemas},
};
use serde_json::{Map, Value, json};

/// Replaces the forms that generators refuse or misread by equivalent ones.
pub(super) fn simplify(schema: &mut Schema) {
    for rewrite in [constants_to_enum, fields_into_variants, pattern_to_map] {
        RecursiveTransform(|schema: &mut Schema| {
            rewrite(schema);
        })
        .transform(schema);
    }
}

/// Returns the references to the enumerations among these named schemas.
pub(super) fn enumerations(schemas: &Map<String, Value>) -> BTreeSet<String> {
    let found = schemas
        .iter()
        .filter(|(_, schema)| schema["enum"].is_array());
    found
        .map(|(name, _)| format!("#/components/schemas/{name}"))
        .collect()
}

/// Allows any string in the place of each enumeration, so that a generated client accepts the values of newer versions.
pub(super) fn allow_unknown_values(schema: &mut Schema, enumerations: &BTreeSet<String>) {
    transform_subschemas(
        &mut |inner: &mut Schema| allow_unknown_values(inner, enumerations),
        schema,
    );
    let target = schema.get("$ref").and_then(Value::as_str);
    if target.is_some_and(|target| enumerations.contains(target)) {
        let known = json!({ "$ref": schema.remove("$ref") });
        schema.insert("anyOf".into(), json!([known, { "type": "string" }]));
    }
}

/// Converts a `oneOf` of strings to an `enum`, whose description lists the values. Returns `None` for another schema.
fn constants_to_enum(schema: &mut Schema) -> Option<()> {
    let mut text = description(schema.as_value()).to_owned() + "\n";
    let mut values = Vec::new();
    for variant in schema.get("oneOf")?.as_array()? {
        let value = variant["const"].as_str()?;
        let meaning = description(variant).replace('\n', " ");
        text += &format!("\n- `{value}`: {meaning}");
        values.push(value.to_owned());
    }
    schema.remove("oneOf");
    schema.insert("type".into(), "string".into());
    schema.insert("enum".into(), values.into());
    schema.insert("description".into(), text.trim_start().into());
    Some(())
}

/// Moves the fields beside a `oneOf` into each of its variants. Returns `None` for another schema.
fn fields_into_variants(schema: &mut Schema) -> Option<()> {
    schema.get("oneOf")?;
    let fields = schema.remove("properties")?;
    let required = schema.remove("required").unwrap_or_default();
    for variant in schema.get_mut("oneOf")?.as_array_mut()? {
        for (name, field) in fields.as_object()? {
            variant["properties"][name] = field.clone();
        }
        let names = [&required, &variant["required"]].map(Value::as_array);
        variant["required"] = names.into_iter().flatten().flatten().cloned().collect();
    }
    Some(())
}

/// Converts a map whose keys have a pattern to `additionalProperties`. Returns `None` for another schema.
fn pattern_to_map(schema: &mut Schema) -> Option<()> {
    let patterns = schema.remove("patternProperties")?;
    // A map in Rust has one type of keys.
    let (pattern, values) = patterns.as_object()?.iter().next()?;
    schema.insert("propertyNames".into(), json!({ "pattern": pattern }));
    schema.insert("additionalProperties".into(), values.clone());
    Some(())
}

fn description(schema: &Value) -> &str {
    schema["description"].as_str().unwrap_or_default()
}
