//! Rewrites the schemas of the OpenAPI document in the forms that client generators support.

use std::collections::BTreeSet;

use schemars::{
    Schema,
    transform::{RecursiveTransform, Transform, transform_subschemas},
};
use serde_json::{Map, Value, json};

/// Replaces the forms that generators refuse or misread by equivalent ones.
pub(super) fn simplify(schema: &mut Schema) {
    for rewrite in [
        constants_to_enum,
        fields_into_variants,
        states_to_object,
        pattern_to_map,
        to_signed_format,
        without_object_default,
        text_or_object,
    ] {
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
    if let Some(target) = target.filter(|target| enumerations.contains(*target)) {
        // OpenAPI Generator would name it after its field, which may be the name of the enumeration.
        let title = format!("Any{}", target.rsplit('/').next().unwrap_or(target));
        schema.insert("title".into(), title.into());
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

/// Merges the variants of a `oneOf` that the field `state` selects. Go clients ignore its constant, and would find several matching
/// variants. Returns `None` for another schema.
fn states_to_object(schema: &mut Schema) -> Option<()> {
    let variants = schema.get("oneOf")?.as_array()?;
    let mut text = "New versions may add states.\n".to_owned();
    let mut fields = Map::new();
    let mut required = variants.first()?["required"].as_array()?.clone();
    for variant in variants {
        let state = variant["properties"]["state"]["const"].as_str()?;
        let meaning = description(variant).replace('\n', " ");
        text += &format!("\n- `{state}`: {meaning}");
        fields.extend(variant["properties"].as_object()?.clone());
        let needed = variant["required"].as_array()?;
        required.retain(|name| needed.contains(name));
    }
    let state = json!({ "type": "string", "description": text });
    fields.insert("state".into(), state);
    schema.remove("oneOf");
    schema.insert("type".into(), "object".into());
    schema.insert("properties".into(), fields.into());
    schema.insert("required".into(), required.into());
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

/// Replaces the formats of unsigned integers, for which generators choose 32 bits. Returns `None` for another schema.
fn to_signed_format(schema: &mut Schema) -> Option<()> {
    schema.get("format")?.as_str()?.strip_prefix("uint")?;
    schema.insert("format".into(), "int64".into());
    Some(())
}

/// Removes a default value that is an object, which becomes invalid Go. Returns `None` for another schema.
fn without_object_default(schema: &mut Schema) -> Option<()> {
    schema.get("default")?.as_object()?;
    schema.remove("default").map(drop)
}

/// Converts the `anyOf` of a string and an object to `oneOf`: TypeScript clients would read each string as an empty object. Returns
/// `None` for another schema.
fn text_or_object(schema: &mut Schema) -> Option<()> {
    let [text, object] = schema.get("anyOf")?.as_array()?.as_slice() else {
        return None;
    };
    if text["type"] != "string" || object["$ref"] != "#/components/schemas/Base64Json" {
        return None;
    }
    let alternatives = schema.remove("anyOf")?;
    schema.insert("oneOf".into(), alternatives);
    Some(())
}

fn description(schema: &Value) -> &str {
    schema["description"].as_str().unwrap_or_default()
}
