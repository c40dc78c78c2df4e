//! Checks where a command writes a secret or an archive.

use std::{
    fs::File,
    io::{self, IsTerminal, Read},
    path::Path,
};

use super::error::CliError;

/// The beginning of a join token.
const TOKEN_BEGINNING: &[u8] = b"weft-1-";

/// Returns whether the path is `-`, which stands for standard input or output.
pub(super) fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns whether the path stands for standard output. A terminal is refused.
pub(super) fn is_standard_output(path: &Path) -> Result<bool, CliError> {
    if is_standard_stream(path) && io::stdout().is_terminal() {
        let message = "standard output is a terminal: redirect it, or name a file";
        return Err(CliError::Usage(message.to_owned()));
    }
    Ok(is_standard_stream(path))
}

/// Refuses a path to which the join token must not be written.
pub(super) fn check_token_file(path: &Path) -> Result<(), CliError> {
    if is_standard_stream(path) {
        let message = "the token file cannot be -: name a file, or leave it out; `weft token` prints the token";
        return Err(CliError::Usage(message.to_owned()));
    }
    check_replaceable(path, "join token", TOKEN_BEGINNING)
}

/// Refuses a path that exists, unless it is an empty file or leads to one with this beginning. `kind` names such a file.
pub(super) fn check_replaceable(path: &Path, kind: &str, beginning: &[u8]) -> Result<(), CliError> {
    let shown = path.display();
    // Other errors appear when the file is written.
    let Ok(existing) = path.symlink_metadata() else {
        return Ok(());
    };
    if !path.is_file() {
        return Err(CliError::Usage(format!("{shown} is not a regular file")));
    }
    let mut first = Vec::new();
    File::open(path)
        .and_then(|file| file.take(beginning.len() as u64).read_to_end(&mut first))
        .map_err(|error| anyhow::anyhow!("cannot read {shown} before replacing it: {error}"))?;
    // A link to an empty file may be /dev/stdout.
    if first == beginning || (first.is_empty() && !existing.is_symlink()) {
        return Ok(());
    }
    Err(CliError::Usage(format!(
        "{shown} exists and is no {kind}: remove it, or name another file"
    )))
}
