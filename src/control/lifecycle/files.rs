//! Reads the files that users write, also with the editors and shells of other systems, and writes those with secrets.

use std::{
    fs,
    io::{self, Read, Write},
    path::Path,
};

/// Maximum size of a file, in bytes.
pub const FILE_MAX: u64 = 1024 * 1024;

/// Reads a file in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it. Rejects one of more than 1 MiB.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    fs::File::open(path)?
        .take(FILE_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_MAX {
        let what = format!("it is longer than {FILE_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, what));
    }
    let (text, _encoding, is_invalid) = encoding_rs::UTF_8.decode(&bytes);
    if is_invalid || text.contains('\0') {
        let what = "it is not text in UTF-8: save it with this encoding";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(text.into_owned())
}

/// Replaces a file atomically with one that only its owner can read.
pub fn write_secret(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    let mut file = tempfile::NamedTempFile::new_in(directory.unwrap_or(Path::new(".")))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_in_the_encodings_of_other_systems() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("text");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}aé".encode_utf16().flat_map(bytes).collect()
        };
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            read_text(&path)
        };

        for bytes in [
            "aé".into(),
            "\u{feff}aé".into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(read(&bytes).unwrap(), "aé");
        }
        for bytes in [&b"a\xe9"[..], b"a\0b\0"] {
            let refused = read(bytes).unwrap_err().to_string();
            assert!(refused.contains("not text in UTF-8"), "{refused}");
        }
    }
}
