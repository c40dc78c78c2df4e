//! Names of drivers. That of a managed plugin, such as `acme/net:1.0`, has characters that a [`Name`] lacks.
//!
//! Records contain such a name in an escaped form, so that all releases can decode them. The module is also a serde adapter for
//! fields with the name of a driver.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serializer, de};

use super::{LimitError, Name};

/// The beginning of an escaped name.
const PREFIX: &str = "v2_.";
/// The escape character, and the characters that follow it for each escaped one.
const ESCAPE: char = '_';
const ESCAPED: [(char, char); 3] = [('_', '_'), ('/', '.'), (':', '-')];
/// Number of digits of a plugin's id.
const ID_DIGITS: usize = 64;

/// Reason for rejecting the name of a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DriverNameError {
    /// It is neither a [`Name`] nor that of a managed plugin.
    #[error(transparent)]
    Invalid(#[from] LimitError),
    /// Its escaped form is no [`Name`].
    #[error(
        "the name of the plugin is too long: install it with a shorter one, `docker plugin install --alias NAME`"
    )]
    TooLong,
}

/// Parses the name of a driver, or the name or id of a managed plugin.
pub fn parse(text: &str) -> Result<Name, DriverNameError> {
    if text.len() == ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        // A prefix of an id selects the same plugin.
        return Ok(Name::new(&text[..Name::LEN_MAX])?);
    }
    if !text.contains(['/', ':']) || !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Ok(Name::new(text)?);
    }
    let mut escaped = PREFIX.to_owned();
    for c in text.chars() {
        match ESCAPED.iter().find(|(plain, _)| *plain == c) {
            Some((_, code)) => escaped.extend([ESCAPE, *code]),
            None => escaped.push(c),
        }
    }
    match escaped.len() > Name::LEN_MAX {
        true => Err(DriverNameError::TooLong),
        false => Ok(Name::new(&escaped)?),
    }
}

/// Returns the name of a driver as users write it.
pub fn text(name: &Name) -> Cow<'_, str> {
    let unescape = |escaped: &str| {
        let (mut chars, mut text) = (escaped.chars(), String::new());
        while let Some(c) = chars.next() {
            text.push(match c {
                ESCAPE => {
                    let code = chars.next()?;
                    ESCAPED.iter().find(|(_, known)| *known == code)?.0
                }
                plain => plain,
            });
        }
        (parse(&text).as_ref() == Ok(name)).then_some(text)
    };
    let unescaped = name.as_str().strip_prefix(PREFIX).and_then(unescape);
    unescaped.map_or(Cow::Borrowed(name.as_str()), Cow::Owned)
}

/// Serialises the result of [`text`].
pub fn serialize<S: Serializer>(name: &Name, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&text(name))
}

/// Deserialises with [`parse`].
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
    parse(&String::deserialize(deserializer)?).map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_shown_as_it_was_written() {
        let names = [
            "wire",
            "net:latest",
            "acme/my_net:1.0",
            "localhost:5000/a/b:c_-d",
            "v2_.plain",
            "v2_.a_",
        ];

        for name in names {
            assert_eq!(text(&parse(name).unwrap()), name);
        }
    }

    #[test]
    fn invalid_and_long_names_are_rejected() {
        for name in ["", "/net", "../net", "a/b c", "é/net"] {
            assert!(
                matches!(parse(name), Err(DriverNameError::Invalid(_))),
                "{name}"
            );
        }
        assert_eq!(parse(&"a/".repeat(30)), Err(DriverNameError::TooLong));
    }
}
