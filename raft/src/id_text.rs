//! The id of a member or cluster as text.

/// An id as people and wires see it.
pub fn to_text(id: u64) -> String {
    format!("{id:016x}")
}

/// The id in a text of 16 hexadecimal digits.
pub fn from_text(text: &str) -> Option<u64> {
    let plain = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    if plain { u64::from_str_radix(text, 16).ok() } else { None }
}
