//! Small files that people write or name: settings, keys, tokens. Their size is limited, the
//! encodings that editors use are accepted, and an error names the line of the mistake (hazard
//! H-N66).

use std::fmt::Display;
use std::io::{Error, ErrorKind, Read as _, Result};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

/// Largest file. All settings of Postgres, with their comments, take a thirtieth of this.
const BYTES_MAX: u64 = 1 << 20;
/// Most characters of a reason. A parser's reason may quote a key or a value of any length.
const REASON_CHARS_MAX: usize = 500;
/// Longest line for which a correction is proposed.
const LINE_BYTES_MAX: usize = 120;

/// The text of a file or a pipe, without a byte order mark. An error does not name the file.
pub fn read(file: &Path) -> Result<String> {
    read_from(std::fs::File::open(file)?)
}

/// The same for any `source`, such as standard input.
pub fn read_from(source: impl std::io::Read) -> Result<String> {
    let mut bytes = Vec::new();
    source.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(Error::new(
            ErrorKind::FileTooLarge,
            "it has more than 1 MiB, so it cannot be the right file",
        ));
    }

    decode(&bytes).map_err(|reason| Error::new(ErrorKind::InvalidData, reason))
}

fn decode(bytes: &[u8]) -> std::result::Result<String, String> {
    // PowerShell's `>` writes UTF-16.
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units).map_err(|_| "it is not text: save it as UTF-8".to_owned())
    };

    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match str::from_utf8(rest) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => Err(format!(
                "line {} is not UTF-8: save the file in that encoding",
                line_at(rest, error.valid_up_to())
            )),
        },
    }
}

/// The number of the line, from 1 on, that has the byte at `offset`.
fn line_at(text: &[u8], offset: usize) -> usize {
    text[..offset.min(text.len())].split(|byte| *byte == b'\n').count()
}

/// Where the last content of `file` without a mistake is kept.
pub fn good_copy(file: &Path) -> PathBuf {
    file.with_added_extension("good")
}

/// A file of TOML that was read.
pub struct Toml {
    /// Where it was read.
    pub file: PathBuf,
    /// Its content, which may have mistakes.
    pub text: String,
    /// How many lines of `text` a program has put before those of the file.
    pub added_lines: usize,
}

impl Toml {
    /// Reads `file`. The error names the file, like all errors of this type.
    pub fn read(file: &Path) -> Result<Toml> {
        let text = read(file).map_err(|error| {
            Error::new(error.kind(), format!("cannot read {}: {error}", file.display()))
        })?;
        Ok(Toml { file: file.to_owned(), text, added_lines: 0 })
    }

    /// The value that the file describes.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        toml::from_str(&self.text).map_err(|error| self.explain(&error))
    }

    /// What the parser found in this text, with a correction if one is known.
    pub fn explain(&self, error: &toml::de::Error) -> Error {
        let offset = if error.message().starts_with("missing field") {
            None
        } else {
            error.span().map(|span| span.start)
        };
        let line = offset
            .and_then(|offset| self.text.lines().nth(line_at(self.text.as_bytes(), offset) - 1));

        let mut reason: String = error
            .message()
            .chars()
            .filter(|letter| !letter.is_control())
            .take(REASON_CHARS_MAX)
            .collect();
        if let Some(corrected) = line.and_then(with_quotes) {
            reason = format!("{reason}. Write: {corrected}");
        } else if let Some((unknown, meant)) = misspelt(error.message()) {
            reason = format!("unknown field `{unknown}`. Did you mean `{meant}`?");
        } else if reason.starts_with("duplicate key") {
            reason += ". A key or a [section] may appear only once: merge the two";
        }

        self.mistake(offset, reason)
    }

    /// A mistake in the line that has the byte at `offset`, or in the file as a whole.
    pub fn mistake(&self, offset: Option<usize>, reason: impl Display) -> Error {
        let line = offset
            .map(|offset| line_at(self.text.as_bytes(), offset))
            .filter(|line| *line > self.added_lines)
            .map(|line| format!(", line {}", line - self.added_lines))
            .unwrap_or_default();
        Error::new(ErrorKind::InvalidData, format!("{}{line}: {reason}", self.file.display()))
    }
}

/// The unknown key in one of serde's messages, with the expected key that is nearly the same.
pub fn misspelt(message: &str) -> Option<(&str, &str)> {
    let mut names = message.strip_prefix("unknown field ")?.split('`').skip(1).step_by(2);
    let unknown = names
        .next()
        .filter(|name| name.len() <= LINE_BYTES_MAX && !name.contains(char::is_control))?;

    let (distance, meant) =
        names.map(|name| (strsim::damerau_levenshtein(unknown, name), name)).min()?;
    (distance <= 2).then_some((unknown, meant))
}

/// `line` as TOML wants it, if it is a setting whose value lacks proper quotes, as in
/// `postgresql.conf`. Errors get into logs and status reports, so the value is left out if it may
/// be a secret.
fn with_quotes(line: &str) -> Option<String> {
    if line.len() > LINE_BYTES_MAX || line.parse::<toml::Table>().is_ok() {
        return None;
    }
    let (key, value) = line.split(" #").next()?.split_once('=')?;
    let key = key.trim();
    let value = value.trim().trim_matches(['"', '\'', '“', '”', '„', '‘', '’']);

    let is_setting = !key.is_empty()
        && key
            .bytes()
            .all(|letter| letter.is_ascii_lowercase() || b"_.0123456789".contains(&letter));

    if !is_setting
        || value.is_empty()
        || value.starts_with(['{', '['])
        || value.contains(char::is_control)
    {
        return None;
    }

    let may_be_secret = ["ticket", "pass", "secret", "key", "token", "conninfo"]
        .iter()
        .any(|word| line.contains(word));
    Some(format!("{key} = {}", toml::Value::from(if may_be_secret { "..." } else { value })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistake_in(text: &str) -> String {
        Toml { file: "f".into(), text: text.into(), added_lines: 0 }
            .parse::<std::collections::BTreeMap<String, u32>>()
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "# größe\r\na = 1\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();

        for bytes in
            [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
        {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }

        assert!(decode(b"a = 1\n# gr\xf6\xdfe\n").unwrap_err().starts_with("line 2 "));
    }

    #[test]
    fn a_file_has_a_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(BYTES_MAX).unwrap();
        assert!(read(file.path()).is_ok());

        file.as_file().set_len(1 << 40).unwrap();
        assert_eq!(read(file.path()).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn a_mistake_has_a_line_and_a_correction() {
        for line in [
            "shared_buffers = 1GB",
            "shared_buffers=1GB # more",
            "shared_buffers = “1GB”",
            "shared_buffers = \"1GB",
        ] {
            let message = mistake_in(&format!("a = 1\r\n\r\n{line}\r\nb = 2\r\n"));
            assert!(
                message.starts_with("f, line 3: ")
                    && message.ends_with("Write: shared_buffers = \"1GB\""),
                "{message}"
            );
        }
    }

    #[test]
    fn a_misspelt_key_is_answered_with_the_right_one() {
        let message = |unknown| {
            <serde::de::value::Error as serde::de::Error>::unknown_field(
                unknown,
                &["hydrate", "settings"],
            )
            .to_string()
        };

        assert_eq!(misspelt(&message("setings")), Some(("setings", "settings")));
        assert_eq!(misspelt(&message("shared_buffers")), None);
    }

    #[test]
    fn an_error_shows_neither_the_file_nor_a_secret() {
        for text in
            ["x".repeat(100_000), format!("a = '{}'", "x".repeat(100_000)), "\0".repeat(100_000)]
        {
            assert!(mistake_in(&text).len() < 2 * REASON_CHARS_MAX);
        }
        for text in ["ticket = 5ec4e7abc", "5ec4e7abc", "primary_conninfo = password=5ec4e7abc"] {
            assert!(!mistake_in(text).contains("5ec4e7abc"), "{}", mistake_in(text));
        }
    }
}
