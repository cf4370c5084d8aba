//! Reads the text of the files that people write: configurations, Mako's YAML, PEM files and passwords.
//!
//! Editors add byte order marks, choose their own line ends, and save UTF-16. Such a file gives the same text as a
//! clean one. An error names the cause and the remedy, but not the file.

use std::borrow::Cow;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};

/// Maximum length of a file that a person writes, in MiB.
const FILE_MIB_MAX: u64 = 16;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads a file as text with line feeds, without a byte order mark.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    String::from_utf8(to_plain_text(&read_bytes(path)?)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();
        format!("line {line} is not UTF-8; save the file with the encoding UTF-8")
    })
}

pub(crate) fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let bytes_max = FILE_MIB_MAX << 20;
    if let Err(error) = File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes)) {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied => "let this user read it",
            _ => "give an existing file",
        };
        return Err(format!("cannot be read: {error}; {remedy}"));
    }
    if bytes.len() as u64 > bytes_max {
        return Err(format!("is too large: the limit is {FILE_MIB_MAX} MiB; check that this is the right file"));
    }
    Ok(bytes)
}

/// Converts UTF-16 to UTF-8, removes a byte order mark, and ends each line with one line feed.
pub(crate) fn to_plain_text(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let decoded = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err("is UTF-32; save the file with the encoding UTF-8".to_owned());
        }
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some(decode(bytes, UTF_16LE)?),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some(decode(bytes, UTF_16BE)?),
        _ => None,
    };
    let bytes = decoded.as_deref().map_or(bytes, str::as_bytes);
    let bytes = bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes);
    if bytes.contains(&0) {
        return Err("is not text; check that this is the right file, and save it with the encoding UTF-8".to_owned());
    }
    let mut text = Vec::with_capacity(bytes.len());
    for (at, &byte) in bytes.iter().enumerate() {
        match (byte, bytes.get(at + 1)) {
            (b'\r', Some(b'\n')) => {}
            (b'\r', _) => text.push(b'\n'),
            _ => text.push(byte),
        }
    }
    Ok(text)
}

fn decode<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, String> {
    let text = encoding.decode_without_bom_handling_and_without_replacement(bytes);
    text.ok_or_else(|| "begins as UTF-16 and goes on otherwise; save the file with the encoding UTF-8".to_owned())
}

/// Returns a path of a file in `directory`: `~` is the home directory, and a relative path starts at `directory`.
/// Earlier releases took `~` for a name, so an existing path below a directory with that name stays in use. So does an
/// existing path that looks like a slip.
pub(crate) fn resolve_path(directory: &Path, path: &Path) -> Result<PathBuf, String> {
    if directory.join(path).exists() {
        return Ok(directory.join(path));
    }
    let text = path.to_string_lossy();
    if text.contains("${") || text.split('/').any(|name| name.starts_with('$') && name.len() > 1) {
        return Err(format!("is {path:?}, but variables are not expanded; write the path itself, or begin it with ~/"));
    }
    if text.trim() != text {
        return Err(format!("is {path:?}; remove the spaces around it"));
    }
    if let Ok(below) = path.strip_prefix("~") {
        let home = std::env::home_dir().filter(|home| home.is_absolute());
        let home = home.ok_or_else(|| format!("is {path:?}, but this user has no home; write the absolute path"))?;
        return Ok(home.join(below));
    }
    Ok(directory.join(path))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const CLEAN: &str = "# Zürich\nkey = 1\n";

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn saved_forms_give_the_clean_text() {
        let marked = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
        for saved in [
            marked.clone().into_bytes(),
            CLEAN.replace('\n', "\r").into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            utf16(CLEAN, u16::to_le_bytes),
            utf16(CLEAN, u16::to_be_bytes),
        ] {
            assert_eq!(to_plain_text(&saved).unwrap(), CLEAN.as_bytes(), "{saved:?}");
        }
    }

    #[test]
    fn other_files_are_refused_with_the_cause() {
        assert!(read_text(Path::new("/dev/zero")).unwrap_err().contains("the limit is 16 MiB"));
        assert!(to_plain_text(b"\x7fELF\0\0").unwrap_err().contains("is not text"));
        assert!(to_plain_text(b"\xff\xfea\0b").unwrap_err().contains("UTF-16"));
        assert!(to_plain_text(b"\xff\xfe\x01\xd8a\0").unwrap_err().contains("UTF-16"), "half of a surrogate pair");
    }

    #[test]
    fn tilde_is_the_home_directory() {
        let resolve = |path: &str| resolve_path(Path::new("/etc"), Path::new(path)).unwrap();
        assert_eq!(resolve("~/log"), std::env::home_dir().unwrap().join("log"));
        assert_eq!(resolve("./~/log"), Path::new("/etc/~/log"));
        assert_eq!(resolve("/log"), Path::new("/log"));
    }
}
