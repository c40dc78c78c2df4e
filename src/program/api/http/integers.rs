//! Rewrites numbers such as `1000.0` and `1e3` in a request as plain integers.
//!
//! They are integers in JSON Schema, and languages that compute a duration with floats send them. Serde accepts only digits.

use percent_encoding::percent_decode_str;
use schemars::{JsonSchema, generate::SchemaSettings};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Number};

/// Rewrites all numbers of a JSON text. Returns `None` if a string or a number is malformed.
pub(super) fn in_json(json: &[u8]) -> Option<String> {
    let mut rest = str::from_utf8(json).ok()?;
    let mut rewritten = String::with_capacity(rest.len());
    while let Some(start) = rest.find(|c| matches!(c, '"' | '-' | '0'..='9')) {
        let (before, from_token) = rest.split_at(start);
        let mut tokens = Deserializer::from_str(from_token).into_iter::<IgnoredAny>();
        tokens.next()?.ok()?;
        let (token, after) = from_token.split_at_checked(tokens.byte_offset())?;
        rewritten.push_str(before);
        rewritten.push_str(plain(token).as_deref().unwrap_or(token));
        rest = after;
    }
    Some(rewritten + rest)
}

/// Rewrites the parameters of a query that are integers in `T`. Others are text, such as the key `1.0`.
pub(super) fn in_query<T: JsonSchema>(query: &str) -> String {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let schema = T::json_schema(&mut settings.into_generator());
    let rewrite = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let types = &schema.as_value()["properties"][name]["type"];
        if *types != "integer" && types[0] != "integer" {
            return None;
        }
        let value = plain(&percent_decode_str(value).decode_utf8().ok()?)?;
        Some(format!("{name}={value}"))
    };
    let pairs = query.split('&');
    Vec::from_iter(pairs.map(|pair| rewrite(pair).unwrap_or_else(|| pair.to_owned()))).join("&")
}

/// Returns the digits of a JSON number that is an integer of at most 64 bits. It uses no float, which would round large ones.
fn plain(number: &str) -> Option<String> {
    number.parse::<Number>().ok()?;
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = [whole, fraction].concat().parse().ok()?;
    let exponent: i32 = exponent.parse().ok()?;
    let shift = exponent.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_i128.checked_pow(shift.unsigned_abs())?;
    let value = if shift >= 0 {
        digits.checked_mul(scale)?
    } else {
        (digits % scale == 0).then_some(digits / scale)?
    };
    (value.unsigned_abs() <= u128::from(u64::MAX)).then(|| value.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::http::types::WatchQuery;

    #[test]
    fn only_whole_numbers_outside_of_strings_change() {
        let json = r#"{"1.0":"\"2.0 ü","a":[1000.0, 1e3,1.5E+1,100e-2,-2.00,-0.0],"b":[1.5,1e-1,1e20,true]}"#;

        let rewritten = in_json(json.as_bytes()).unwrap();

        assert_eq!(
            rewritten,
            r#"{"1.0":"\"2.0 ü","a":[1000, 1000,15,1,-2,0],"b":[1.5,1e-1,1e20,true]}"#
        );
    }

    #[test]
    fn only_integer_parameters_change() {
        let rewritten = in_query::<WatchQuery>("prefix=1.0&from=1e%2B3&from=1.5&other=1.0&from");

        assert_eq!(rewritten, "prefix=1.0&from=1000&from=1.5&other=1.0&from");
    }

    proptest! {
        #[test]
        fn no_integer_is_rounded(number: u64) {
            for text in [format!("{number}.0"), format!("{number:e}")] {
                prop_assert_eq!(plain(&text), Some(number.to_string()));
            }
            prop_assert_eq!(plain(&format!("{number}.000001")), None);
        }

        #[test]
        fn no_text_causes_a_panic(text in r#"(-?[0-9]{1,45}(\.[0-9]{0,45})?(e-?[0-9]{0,11})?|["\\ü,\[]){0,6}"#) {
            in_json(text.as_bytes());
        }
    }
}
