//! A detail of the JSON that programs in Go write.

use serde::{Deserialize, Deserializer};

/// Decodes `null` as the default value: programs in Go write it for an empty list or map.
#[doc(hidden)]
pub fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
