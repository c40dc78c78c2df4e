//! The seeds of generated tests.

use std::ops::Range;

use anyhow::Context;

/// Returns the seeds in `WEFT_SEEDS`, such as `100..130`, if it is set.
pub fn chosen() -> anyhow::Result<Option<Range<u64>>> {
    let Ok(text) = std::env::var("WEFT_SEEDS") else {
        return Ok(None);
    };
    let (first, end) = text
        .split_once("..")
        .context("WEFT_SEEDS is not FIRST..END")?;
    Ok(Some(first.parse()?..end.parse()?))
}
