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

/// The blocks of a file, which may be indented. It skips damaged blocks, those behind a `#`, and whatever stands between blocks.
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

/// The blocks of a field of an API object. As in Go's decoder, each marker must have a line of its own, without indentation.
pub fn api_blocks(text: &str) -> impl Iterator<Item = Block<'_>> {
    let (mut begin, mut end) = (None, 0);
    text.split_inclusive('\n').filter_map(move |line| {
        if line.starts_with(BEGIN) {
            begin = Some(end);
        }
        end += line.len();
        let block = text.get(begin.take_if(|_| line.starts_with("-----END "))?..end)?;
        blocks(block).next().filter(|_| block.matches(BEGIN).count() == 1)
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

    #[test]
    fn only_a_file_may_have_indented_or_joined_blocks() {
        let [one, two] = [1, 2].map(|byte| encode(CERTIFICATE, &[byte]));
        for (others, count) in
            [(format!(" {one}"), 1), (one.replace("-----END", " -----END"), 1), (one.trim().to_owned() + &one, 2)]
        {
            let text = format!("{others}{}", two.trim());
            assert_eq!(blocks(&text).count(), count + 1, "{text}");
            assert_eq!(Vec::from_iter(api_blocks(&text).map(|block| block.der)), [[2]], "{text}");
        }
    }
}
