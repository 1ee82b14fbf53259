//! Rewrites what Go and `regex-syntax` parse differently, in linear time.

use regex_syntax::escape_into;

/// The same expression for the parser. Malformed parts are left for it to report.
pub(super) fn translate(go: &str) -> String {
    let mut out = String::with_capacity(go.len() + 16);
    let mut rest = go;
    while let Some(c) = rest.chars().next() {
        rest = if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let (text, rest) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            escape_into(text, &mut out);
            rest
        } else {
            match c {
                '[' => class(rest, &mut out),
                '{' if let Some(length) = repetition(rest) => copy(rest, length, &mut out),
                '\\' | '{' | '}' => item(rest, &mut out),
                _ => copy(rest, c.len_utf8(), &mut out),
            }
        };
    }
    out
}

/// This and the following functions return the rest of the text.
fn copy<'a>(text: &'a str, length: usize, out: &mut String) -> &'a str {
    out.push_str(&text[..length]);
    &text[length..]
}

/// Go has neither nested classes nor operators in them, and a bracket that comes first is a character.
fn class<'a>(text: &'a str, out: &mut String) -> &'a str {
    let mut rest = copy(text, if text.starts_with("[^") { 2 } else { 1 }, out);
    while !rest.is_empty() {
        let named = rest.strip_prefix("[:").map(|name| name.trim_start_matches(is_name));
        if let Some(after) = named.and_then(|after| after.strip_prefix(":]")) {
            rest = copy(rest, rest.len() - after.len(), out);
        } else {
            let is_set = matches!(rest.as_bytes(), [b'\\', letter, ..] if b"dDsSwWpP".contains(letter));
            rest = item(rest, out);
            if !is_set && rest.starts_with('-') && !rest.starts_with("-]") {
                rest = item(copy(rest, 1, out), out);
            }
        }
        if rest.starts_with(']') {
            return copy(rest, 1, out);
        }
    }
    rest
}

/// One escape, or one character as a literal.
fn item<'a>(text: &'a str, out: &mut String) -> &'a str {
    let octal = || text.bytes().skip(1).take(3).take_while(|digit| matches!(digit, b'0'..=b'7')).count();
    match text.as_bytes() {
        [b'\\', b'<' | b'>', ..] => copy(&text[1..], 1, out),
        [b'\\', b'0', ..] | [b'\\', b'1'..=b'7', b'0'..=b'7', ..] => {
            let (digits, rest) = text[1..].split_at(octal());
            out.push_str(&format!(r"\x{{{:x}}}", u32::from_str_radix(digits, 8).unwrap_or_default()));
            rest
        }
        [b'\\', letter @ (b'p' | b'P' | b'x'), b'{', ..] => {
            let Some((name, rest)) = text[3..].split_once('}') else { return copy(text, text.len(), out) };
            match name.strip_prefix('^').filter(|_| *letter != b'x') {
                Some(name) => out.extend([if *letter == b'p' { r"\P{" } else { r"\p{" }, name, "}"]),
                None => out.extend([&text[..3], name, "}"]),
            }
            rest
        }
        [b'\\', b'x', ..] => copy(text, text.ceil_char_boundary(4), out),
        [b'\\', b'p' | b'P', ..] => copy(text, text.ceil_char_boundary(3), out),
        [b'\\', ..] => copy(text, text.ceil_char_boundary(2), out),
        _ => {
            let (character, rest) = text.split_at(text.ceil_char_boundary(1));
            escape_into(character, out);
            rest
        }
    }
}

fn is_name(c: char) -> bool {
    c.is_ascii_lowercase() || c == '^'
}

/// The length of `{2}`, `{2,}` or `{2,5}`. Any other brace is a character.
fn repetition(text: &str) -> Option<usize> {
    let rest = text[1..].trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
    let inside = &text[1..text.len() - rest.len()];
    let is_count = inside.starts_with(|c| c != ',') && inside.matches(',').count() < 2;
    (is_count && rest.starts_with('}')).then_some(inside.len() + 2)
}
