//! Decodes JSON as Docker does in Go: the names of fields match without regard to case, and `null` is an empty value.

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, Error as _, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Map, Value};

/// Decodes a document.
pub(super) fn decode<T: DeserializeOwned>(value: Value) -> Result<T, Error> {
    T::deserialize(GoValue(value))
}

struct GoValue(Value);

impl IntoDeserializer<'_, Error> for GoValue {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for GoValue {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => {
                SeqDeserializer::new(items.into_iter().map(Self)).deserialize_any(visitor)
            }
            Value::Object(fields) => {
                let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
                MapDeserializer::new(fields.map(|(name, value)| (name, Self(value))))
                    .deserialize_any(visitor)
            }
            plain @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) => {
                plain.deserialize_any(visitor)
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0.is_null() {
            true => visitor.visit_none(),
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Object(fields) = self.0 else {
            let text = self.0.to_string();
            let rest = text.chars().nth(40).map_or("", |_| "…");
            return Err(Error::custom(format!(
                "expected a JSON object instead of {text:.40}{rest}"
            )));
        };
        let mut renamed = Map::new();
        for (name, value) in fields {
            let found = known.iter().find(|known| known.eq_ignore_ascii_case(&name));
            let field = found.map_or(&*name, |known| known);
            // The exact name has priority.
            if field == name || !renamed.contains_key(field) {
                renamed.insert(field.to_owned(), value);
            }
        }
        Self(Value::Object(renamed)).deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Deserialize, Default, PartialEq, Debug)]
    #[serde(rename_all = "PascalCase", default)]
    struct Nested {
        inner_list: Vec<Self>,
        options: BTreeMap<String, String>,
    }

    #[test]
    fn names_of_fields_ignore_case_but_keys_of_maps_do_not() {
        let value = json!({"innerlist": [{"OPTIONS": {"kEy": "v"}, "InnerList": null}]});

        let decoded: Nested = decode(value).unwrap();

        assert_eq!(decoded.inner_list[0].options["kEy"], "v");
    }

    #[test]
    fn array_is_no_object() {
        let refused = decode::<Nested>(json!([])).unwrap_err();

        assert_eq!(refused.to_string(), "expected a JSON object instead of []");
    }
}
