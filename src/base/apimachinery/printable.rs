//! Characters that must not reach a terminal from a log or a command.

use std::fmt::Write;

/// Control characters, and the invisible ones that separate lines or change the direction of text (Unicode Standard Annex #9).
pub fn is_unsafe(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// The same JSON document without them. Encoders escape only those below the space; the rest can only occur in strings, where
/// `\uXXXX` means the same.
pub fn json(document: String) -> String {
    let needs_escape = |character: char| character > '~' && is_unsafe(character);
    if !document.contains(needs_escape) {
        return document;
    }
    let mut escaped = String::with_capacity(document.len());
    for character in document.chars() {
        if needs_escape(character) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}
