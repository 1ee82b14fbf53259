//! The textual form of keys and certificates (RFC 7468).

use pem::{EncodeConfig, LineEnding, Pem};

/// The label of a certificate.
pub const CERTIFICATE: &str = "CERTIFICATE";
const BEGIN: &str = "-----BEGIN ";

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
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// The blocks of a text. Like Go's decoder, it skips damaged blocks, those behind a `#`, and whatever stands between blocks.
pub fn blocks(text: &str) -> impl Iterator<Item = Block<'_>> {
    // The library stops at the first damaged block, so it gets one at a time.
    text.split(BEGIN).zip(text.split(BEGIN).skip(1)).filter_map(|(before, rest)| {
        if before.trim_end_matches(' ').ends_with('#') {
            return None;
        }
        // The library takes any empty line for the end of the headers.
        let without_empty_lines = || format!("{BEGIN}{}", rest.replace('\n', " "));
        let block = pem::parse(format!("{BEGIN}{rest}")).or_else(|_| pem::parse(without_empty_lines())).ok()?;
        let has_headers = block.headers().iter().next().is_some();
        Some(Block { label: rest.get(..block.tag().len())?, has_headers, der: block.into_contents() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_damaged_blocks_are_skipped() {
        let long = encode(CERTIFICATE, &[7; 100]);
        let others = "-----BEGIN A-----\n%%\n-----END A-----\n-----BEGIN B-----\nAQ==\n-----END C-----\n\
            -----BEGIN D-----\r\nkey: value\r\n\r\nAQ==\r\n-----END D-----";
        let text = format!("# {long}subject: first\n{}{others}", long.replace('\n', "\n\n"));
        assert_eq!(
            blocks(&text).collect::<Vec<_>>(),
            [
                Block { label: CERTIFICATE, has_headers: false, der: vec![7; 100] },
                Block { label: "D", has_headers: true, der: vec![1] },
            ]
        );
    }
}
