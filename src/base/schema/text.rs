//! Text files as people save them: UTF-8 with or without a byte order mark, UTF-16 with one, any line ends.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Bytes of a file that is read as text.
pub const MAX_FILE: u64 = 16 << 20;
/// What editors, browsers and typing leave at the end of the name of a YAML file.
const MISTAKEN_ENDINGS: [&str; 10] = ["", "conf", "json", "rtf", "txt", "yam", "yaml", "yalm", "ymal", "yml"];

/// A fault in a file, with as much of its place as is known: `FILE: line 3: rules[0].level: problem`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    file: Option<PathBuf>,
    line: Option<usize>,
    /// The keys and indices that lead to the value.
    key: String,
    problem: String,
    io: Option<io::ErrorKind>,
}

impl Error {
    /// A fault without a place.
    pub fn new(problem: impl Into<String>) -> Self {
        Self { file: None, line: None, key: String::new(), problem: problem.into(), io: None }
    }

    /// Names the file.
    #[must_use]
    pub fn in_file(self, path: &Path) -> Self {
        Self { file: Some(path.to_owned()), ..self }
    }

    /// For callers whose own message names the file.
    #[must_use]
    pub fn without_file(self) -> Self {
        Self { file: None, ..self }
    }

    /// Names the line, counted from 1, unless a more exact one is known.
    #[must_use]
    pub fn at_line(self, line: usize) -> Self {
        Self { line: self.line.or(Some(line)), ..self }
    }

    /// Puts the key or `[index]` of the enclosing collection before the keys that are known.
    #[must_use]
    pub fn below(self, key: &str) -> Self {
        let dot = if self.key.is_empty() || self.key.starts_with('[') { "" } else { "." };
        Self { key: format!("{}{dot}{}", key.escape_debug(), self.key), ..self }
    }

    /// Whether the file does not exist.
    pub fn is_not_found(&self) -> bool {
        self.io == Some(io::ErrorKind::NotFound)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = &self.file {
            write!(f, "{}: ", file.display())?;
        }
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.problem)
    }
}

impl std::error::Error for Error {}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self { io: Some(error.kind()), ..Self::new(error.to_string()) }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.io.unwrap_or(io::ErrorKind::InvalidData), error)
    }
}

/// The bytes of a file, for those who need them beside the text.
///
/// # Errors
/// It cannot be read or is larger than [`MAX_FILE`].
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes));
    if read.map_err(|error| Error::from(error).in_file(path))? as u64 > MAX_FILE {
        return Err(Error::new(format!("the file is larger than {} MiB", MAX_FILE >> 20)).in_file(path));
    }
    Ok(bytes)
}

/// The text of a file; see [`decode`].
///
/// # Errors
/// It cannot be read, is larger than [`MAX_FILE`] or is not text.
pub fn read(path: &Path) -> Result<String, Error> {
    decode(&read_bytes(path)?).map(Cow::into_owned).map_err(|error| error.in_file(path))
}

/// The text of a file that holds one value, such as a token, without the blanks and line ends around it.
///
/// # Errors
/// As [`read`].
pub fn read_trimmed(path: &Path) -> Result<String, Error> {
    Ok(read(path)?.trim().to_owned())
}

/// The text of a file whose meaningful parts are ASCII (PEM, `resolv.conf`, `hosts`), so that a comment in another encoding does
/// no harm; see [`decode_lossy`].
///
/// # Errors
/// It cannot be read or is larger than [`MAX_FILE`].
pub fn read_lossy(path: &Path) -> Result<String, Error> {
    Ok(decode_lossy(&read_bytes(path)?).into_owned())
}

/// UTF-8 or UTF-16 as a text without byte order marks in which every line ends with `\n`.
///
/// # Errors
/// The bytes are in neither encoding.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = normalize(text);
    // UTF-32, and UTF-16 without its mark, decode to a text with NULs.
    let fault = if is_malformed { text.find(['\0', char::REPLACEMENT_CHARACTER]) } else { text.find('\0') };
    let Some(at) = fault else { return Ok(text) };
    let line = 1 + text[..at].matches('\n').count();
    Err(Error::new("the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8").at_line(line))
}

/// As [`decode`], with U+FFFD for what is not valid.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    normalize(encoding_rs::UTF_8.decode(bytes).0)
}

fn normalize(mut text: Cow<'_, str>) -> Cow<'_, str> {
    if text.contains('\r') {
        text = text.replace("\r\n", "\n").replace('\r', "\n").into();
    }
    // Files that were joined with `cat` have their marks at the start of later lines.
    if text.starts_with('\u{feff}') || text.contains("\n\u{feff}") {
        text = text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n").into();
    }
    text
}

/// The lines with their numbers, counted from 1, without surrounding blanks; empty lines and those that begin with `#` are left out.
pub fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// A boolean as YAML 1.1 or Go's flags spell it, in any letter case.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Whether the name of a file ends with one of these extensions, in any letter case.
pub fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|extension| found.eq_ignore_ascii_case(extension)))
}

/// Whether a file that is not read by its name looks as if it were meant to be. Backups and hidden files do not.
pub fn is_misnamed(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().trim().to_lowercase();
    // wget keeps the query of a URL in the name.
    let name = name.split('?').next().unwrap_or_default();
    let ending = name.rsplit_once('.').map(|(_, ending)| ending);
    !name.starts_with('.')
        && !name.starts_with("readme")
        && ending.is_none_or(|ending| MISTAKEN_ENDINGS.contains(&ending))
        && path.is_file()
}

/// Whether two names differ only in case, separators and two letters; one for a short name.
pub fn resembles(typed: &str, known: &str) -> bool {
    let [typed, known] = [typed, known].map(|name| name.to_lowercase().replace(['-', '_', ' ', '.'], ""));
    strsim::osa_distance(&typed, &known) <= (known.len() / 4).min(2)
}

/// A text in every form that [`decode`] reads, each with its name. Tests of all kinds of files go through them.
pub fn saved_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let wide = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        ("UTF-8", text.into()),
        ("CRLF", text.replace('\n', "\r\n").into()),
        ("CR", text.replace('\n', "\r").into()),
        ("UTF-8 with a mark", format!("\u{feff}{text}").into()),
        ("UTF-16LE with a mark and CRLF", wide(&windows, u16::to_le_bytes)),
        ("UTF-16BE with a mark and CRLF", wide(&windows, u16::to_be_bytes)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_saved_form_gives_the_same_text() {
        let text = "a: é\n\nb: 🦀\n";
        for (form, bytes) in saved_forms(text) {
            assert_eq!(decode(&bytes).unwrap(), text, "{form}");
            assert_eq!(decode_lossy(&bytes), text, "{form}");
        }
        assert_eq!(decode(b"\xff\xfea\0\r\0\n\0").unwrap(), "a\n");
        assert_eq!(decode("\u{feff}a\r\n\u{feff}b \u{feff}".as_bytes()).unwrap(), "a\nb \u{feff}");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let cases: [(&[u8], usize); 5] = [
            (b"a\r\n# caf\xe9\n", 2),
            (b"\xff\xfe\0\0a\0\0\0", 1),
            (b"\xff\xfe\n\0a", 2),
            (b"\xfe\xff\xd8\0\0a", 1),
            (b"a\0\n\0", 1),
        ];
        for (bytes, line) in cases {
            let expected = format!(
                "line {line}: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8"
            );
            assert_eq!(decode(bytes).unwrap_err().to_string(), expected);
        }
        assert_eq!(decode_lossy(b"# caf\xe9\r\na"), "# caf\u{fffd}\na");
    }

    #[test]
    fn errors_name_the_file_and_an_endless_one_is_refused() {
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().to_string(), "/dev/zero: the file is larger than 16 MiB");
        let missing = read(Path::new("/nonexistent")).unwrap_err();
        assert!(missing.is_not_found() && missing.to_string().starts_with("/nonexistent: No such file"));
        assert_eq!(io::Error::from(missing).kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn lines_booleans_and_extensions() {
        assert_eq!(lines("# a\n\n  b \t\n #c\nd").collect::<Vec<_>>(), [(3, "b"), (5, "d")]);
        let read = ["No", " OFF ", "0", "False", "yes", "T", "2", ""].map(parse_bool);
        assert_eq!(read, [Some(false), Some(false), Some(false), Some(false), Some(true), Some(true), None, None]);
        assert!(has_extension(Path::new("A.YML"), &["yaml", "yml"]) && !has_extension(Path::new("a.yml~"), &["yml"]));
    }
}
