//! Files that users name: descriptions and saved results to read, and reports to write.

use std::{
    fs::{self, File},
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use anyhow::Context;

use crate::LabError;

/// Limit of a description in TOML, in MiB.
const DESCRIPTION_MAX: u64 = 1;

/// An error at a position in a TOML text.
#[derive(Debug)]
pub(crate) struct TomlError {
    pub(crate) span: Range<usize>,
    pub(crate) message: String,
}

impl TomlError {
    pub(crate) fn new(span: Range<usize>, message: impl Into<String>) -> Self {
        Self {
            span,
            message: message.into(),
        }
    }

    /// Returns the message after the number of its line.
    pub(crate) fn with_line(&self, text: &str) -> String {
        let before = text.get(..self.span.start).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        format!(
            "line {line}: {}",
            self.message.replace(char::is_control, " ")
        )
    }
}

impl From<toml::de::Error> for TomlError {
    fn from(error: toml::de::Error) -> Self {
        Self::new(error.span().unwrap_or_default(), error.message())
    }
}

/// A description in TOML: a file, or an example that is part of the program.
pub(crate) struct TomlFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl TomlFile {
    /// Reads an example by its name, or a file. `what` names the kind of description.
    pub(crate) fn read(
        path: &Path,
        what: &str,
        examples: &[(&str, &str)],
    ) -> Result<Self, LabError> {
        let text = match examples.iter().find(|(name, _)| path.as_os_str() == *name) {
            Some((_, text)) => (*text).to_owned(),
            None => read_text(path, DESCRIPTION_MAX).map_err(|error| {
                let mut message = format!("cannot read the {what} {}: {error}", path.display());
                if error.kind() == io::ErrorKind::NotFound && !examples.is_empty() {
                    let names = Vec::from_iter(examples.iter().map(|(name, _)| *name));
                    message += &format!("; the examples are {}", names.join(", "));
                }
                LabError::Usage(message)
            })?,
        };
        let path = path.to_owned();
        Ok(Self { path, text })
    }

    pub(crate) fn error(&self, error: &TomlError) -> LabError {
        LabError::Usage(format!(
            "{}, {}",
            self.path.display(),
            error.with_line(&self.text)
        ))
    }

    /// Returns the program that a value names, relative to the file.
    pub(crate) fn program(&self, value: &toml::Spanned<toml::Value>) -> Result<PathBuf, TomlError> {
        let invalid = |message: String| TomlError::new(value.span(), message);
        let given = value.get_ref().as_str();
        let given = given.ok_or_else(|| invalid("expected the path of a program".to_owned()))?;
        let path = self.path.parent().unwrap_or(Path::new("")).join(given);
        find_program(&path).map_err(|error| invalid(error.to_string()))
    }
}

/// Returns the absolute path of a program.
pub(crate) fn find_program(path: &Path) -> Result<PathBuf, LabError> {
    let found = fs::canonicalize(path).and_then(|path| {
        nix::unistd::access(&path, nix::unistd::AccessFlags::X_OK)?;
        if path.is_file() {
            Ok(path)
        } else {
            Err(io::ErrorKind::IsADirectory.into())
        }
    });
    found.map_err(|error| {
        LabError::Usage(format!(
            "cannot run the program {}: {error}",
            path.display()
        ))
    })
}

/// Reads a text of at most this many MiB. A byte-order mark selects UTF-16, as PowerShell writes it.
pub(crate) fn read_text(path: &Path, mebibytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    let limit = mebibytes << 20;
    if File::open(path)?.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(io::Error::other(format!(
            "it is longer than {mebibytes} MiB"
        )));
    }
    match encoding_rs::UTF_8.decode(&bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, _, true) => Err(io::Error::other(
            "it is not text in UTF-8: save it with this encoding",
        )),
    }
}

/// Checks before a run, which may take hours, that its results can be written, and that none replaces another one or an input.
pub(crate) fn check_outputs<'a>(
    outputs: impl Iterator<Item = &'a PathBuf>,
    inputs: impl Iterator<Item = &'a PathBuf>,
) -> Result<(), LabError> {
    let mut used = Vec::from_iter(inputs.filter_map(|path| path.canonicalize().ok()));
    for path in outputs {
        check_writable(path)?;
        let full = path
            .canonicalize()
            .or_else(|_new| std::path::absolute(path))
            .unwrap_or_else(|_| path.clone());
        if used.contains(&full) && (full.is_file() || !full.exists()) {
            return Err(LabError::Usage(format!(
                "{} is named for two different files",
                path.display()
            )));
        }
        used.push(full);
    }
    Ok(())
}

fn check_writable(path: &Path) -> Result<(), LabError> {
    let opened = match File::create_new(path) {
        Ok(_new) => fs::remove_file(path),
        Err(_) => File::options().append(true).open(path).map(drop),
    };
    opened.map_err(|error| LabError::Usage(format!("cannot write {}: {error}", path.display())))
}

pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>) -> anyhow::Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}
