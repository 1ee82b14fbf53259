//! Compressed tables of text that are compiled in and unpacked on demand; `tests/generators/schema/generate_texts.py` writes them.
//!
//! A line `=SECTION TEXT` opens a section, lines `KEY TEXT` follow; `\n` and `\\` are escaped.

use std::collections::HashMap;
use std::io::Read as _;

/// One table, unpacked.
#[derive(Default)]
pub struct Catalog {
    text: String,
    /// Offset of each section's first line.
    sections: HashMap<String, usize>,
}

impl Catalog {
    /// Reads a gzip archive; a malformed one gives an empty table.
    pub fn unpack(packed: &[u8]) -> Catalog {
        let mut text = String::new();
        if flate2::read::GzDecoder::new(packed).read_to_string(&mut text).is_err() {
            return Catalog::default();
        }
        let mut sections = HashMap::new();
        let mut offset = 0;
        for line in text.split_inclusive('\n') {
            if let Some(rest) = line.strip_prefix('=') {
                sections.insert(rest.split([' ', '\n']).next().unwrap_or_default().to_owned(), offset);
            }
            offset += line.len();
        }
        Catalog { text, sections }
    }

    fn lines(&self, section: &str) -> std::str::Lines<'_> {
        self.sections.get(section).map_or("", |start| &self.text[*start..]).lines()
    }

    /// Keys and escaped texts of a section, in the order of the table; none for an unknown section.
    pub fn entries<'c>(&'c self, section: &str) -> impl Iterator<Item = (&'c str, &'c str)> + use<'c> {
        self.lines(section).skip(1).take_while(|line| !line.starts_with('=')).filter_map(|line| line.split_once(' '))
    }

    /// The text of one key.
    pub fn get(&self, section: &str, key: &str) -> Option<String> {
        self.entries(section).find(|(own, _)| *own == key).map(|(_, text)| unescape(text))
    }

    /// The text of a section, and those of its keys.
    pub fn of(&self, section: &str) -> (Option<String>, HashMap<&str, String>) {
        let own = self.lines(section).next().and_then(|line| line.split_once(' ')).map(|(_, text)| unescape(text));
        (own, self.entries(section).map(|(key, text)| (key, unescape(text))).collect())
    }
}

fn unescape(text: &str) -> String {
    if !text.contains('\\') {
        return text.to_owned();
    }
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some('n') => out.push('\n'),
                Some(other) => out.push(other),
                None => {}
            },
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_a_type_and_its_fields() {
        let descriptions = Catalog::unpack(include_bytes!("../apiserver/openapi/descriptions.txt.gz"));
        let (own, fields) = descriptions.of("io.k8s.api.core.v1.PodSpec");
        assert_eq!(own.as_deref(), Some("PodSpec is a description of a pod."));
        assert!(fields["nodeName"].starts_with("NodeName indicates"));
        assert_eq!(unescape(r"a\nb\\n"), "a\nb\\n");
    }
}
