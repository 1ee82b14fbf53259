//! The textual form of keys and certificates (RFC 7468).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The label of a certificate.
pub const CERTIFICATE: &str = "CERTIFICATE";

/// One block of a text.
#[derive(Debug, PartialEq, Eq)]
pub struct Block<'a> {
    /// What follows `BEGIN`.
    pub label: &'a str,
    /// Whether lines of the form `key: value` precede the content.
    pub has_headers: bool,
    /// The content.
    pub der: Vec<u8>,
}

/// PEM of a DER value.
pub fn encode(label: &str, der: &[u8]) -> String {
    let body = STANDARD.encode(der);
    let mut text = format!("-----BEGIN {label}-----\n");
    for line in body.as_bytes().chunks(64) {
        text.push_str(&String::from_utf8_lossy(line));
        text.push('\n');
    }
    text.push_str(&format!("-----END {label}-----\n"));
    text
}

/// The blocks of a text. Like Go's decoder, it skips damaged blocks and whatever stands between blocks.
pub fn blocks(text: &str) -> impl Iterator<Item = Block<'_>> {
    let mut lines = text.lines().map(str::trim_end);
    std::iter::from_fn(move || {
        let (mut open, mut has_headers, mut body) = (None, false, String::new());
        for line in lines.by_ref() {
            if let Some(label) = label(line, "-----BEGIN ") {
                (open, has_headers) = (Some(label), false);
                body.clear();
            } else if let Some(label) = label(line, "-----END ") {
                if open.take() == Some(label)
                    && let Ok(der) = STANDARD.decode(&body)
                {
                    return Some(Block { label, has_headers, der });
                }
            } else if body.is_empty() && line.contains(':') {
                has_headers = true;
            } else if open.is_some() {
                body.extend(line.split_ascii_whitespace());
            }
        }
        None
    })
}

fn label<'a>(line: &'a str, marker: &str) -> Option<&'a str> {
    line.strip_prefix(marker)?.strip_suffix("-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_damaged_blocks_are_skipped() {
        let long = encode(CERTIFICATE, &[7; 100]);
        let others = "-----BEGIN A-----\n%%\n-----END A-----\n-----BEGIN B-----\nAQ==\n-----END C-----\n\
            -----BEGIN D-----\r\nkey: value\r\n\r\nAQ==\r\n-----END D-----";
        let text = format!("subject: first\n{long}{others}");
        assert_eq!(
            blocks(&text).collect::<Vec<_>>(),
            [
                Block { label: CERTIFICATE, has_headers: false, der: vec![7; 100] },
                Block { label: "D", has_headers: true, der: vec![1] },
            ]
        );
    }
}
