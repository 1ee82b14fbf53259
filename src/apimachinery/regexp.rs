//! Regular expressions as Go writes them (RE2), which schemas and rules are full of.

use regex::RegexBuilder;
use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, PoisonError};

pub use regex::Regex;

/// Bytes that one compiled expression may take: `(a{1000}){1000}` is a short text.
const SIZE_MAX: usize = 1024 * 1024;
/// Expressions that are kept compiled.
const CACHED_MAX: usize = 64;

static CACHE: LazyLock<Mutex<HashMap<String, Regex>>> = LazyLock::new(Mutex::default);

/// A compiled expression; those of schemas are needed again and again.
///
/// # Errors
/// See [`compile`].
pub fn cached(go: &str) -> Result<Regex, String> {
    if let Some(known) = known(go) {
        return Ok(known);
    }
    let compiled = compile(go)?;
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(go.to_owned(), compiled.clone());
    Ok(compiled)
}

/// What [`cached`] would answer without compiling.
pub fn known(go: &str) -> Option<Regex> {
    CACHE.lock().unwrap_or_else(PoisonError::into_inner).get(go).cloned()
}

/// Compiles an expression in Go's syntax.
///
/// # Errors
/// What is wrong with it, in Go's words as far as they are known.
pub fn compile(go: &str) -> Result<Regex, String> {
    compile_within(go, SIZE_MAX)
}

/// [`compile`] with a limit in bytes on the compiled expression and on its cache.
///
/// # Errors
/// See [`compile`].
pub fn compile_within(go: &str, size: usize) -> Result<Regex, String> {
    let built = RegexBuilder::new(&translate(go)).size_limit(size).dfa_size_limit(size).build();
    built.map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => "error parsing regexp: expression too large".to_owned(),
        other => {
            let text = other.to_string();
            let last = text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
            format!("error parsing regexp: {last}: `{go}`")
        }
    })
}

/// What Go reads otherwise: classes are of ASCII, and a brace that begins no repetition is a character.
fn translate(go: &str) -> String {
    let mut out = String::with_capacity(go.len() + 16);
    let mut in_class = false;
    let mut rest = go;
    while let Some(c) = rest.chars().next() {
        let mut taken = c.len_utf8();
        match c {
            '\\' => {
                let Some(next) = rest[1..].chars().next() else {
                    out.push('\\');
                    break;
                };
                taken += next.len_utf8();
                if next == 'Q' && !in_class {
                    let quoted = &rest[2..];
                    let end = quoted.find("\\E").unwrap_or(quoted.len());
                    out.push_str(&regex::escape(&quoted[..end]));
                    taken += (end + 2).min(quoted.len());
                } else if let Some(name) = braced_escape(&rest[1..]) {
                    taken += name.len() + 2;
                    out.push_str(&match name.strip_prefix('^') {
                        Some(name) => format!("[^\\{next}{{{name}}}]"),
                        None => rest[..taken].to_owned(),
                    });
                } else {
                    let ascii = match (next, in_class) {
                        ('d', _) => "0-9",
                        ('w', _) => "0-9A-Za-z_",
                        ('s', _) => r"\t\n\f\r ",
                        _ => "",
                    };
                    match (next, ascii) {
                        ('b', _) if !in_class => out.push_str(r"(?-u:\b)"),
                        ('D', _) => out.push_str("[^0-9]"),
                        ('W', _) => out.push_str("[^0-9A-Za-z_]"),
                        ('S', _) => out.push_str(r"[^\t\n\f\r ]"),
                        ('<' | '>', _) => out.push(next),
                        (_, "") => out.extend(['\\', next]),
                        // Nested inside a class too, so that a dash after it begins no range.
                        (_, ascii) => out.extend(["[", ascii, "]"]),
                    }
                }
            }
            '[' if in_class => {
                // A class of its own begins only with a colon.
                let end = rest.strip_prefix("[:").and_then(|named| named.find(":]"));
                match end {
                    Some(end) => {
                        taken = end + 4;
                        out.push_str(&rest[..taken]);
                    }
                    None => out.push_str("\\["),
                }
            }
            '[' => {
                in_class = true;
                out.push('[');
                let negated = rest[1..].starts_with('^');
                if negated {
                    out.push('^');
                    taken += 1;
                }
                // A bracket that comes first is a character.
                if rest[taken..].starts_with(']') {
                    out.push_str("\\]");
                    taken += 1;
                }
            }
            ']' => {
                in_class = false;
                out.push(']');
            }
            '&' | '~' if in_class => out.extend(['\\', c]),
            '{' if !in_class && !repeats(rest) => out.push_str("\\{"),
            '}' if !in_class && !ends_repetition(&out) => out.push_str("\\}"),
            c => out.push(c),
        }
        rest = &rest[taken..];
    }
    out
}

/// The text in the braces of `p{Greek}`, `P{^L}` or `x{1F600}` at the start of `escape`.
fn braced_escape(escape: &str) -> Option<&str> {
    let inside = escape.strip_prefix(['p', 'P', 'x'])?.strip_prefix('{')?;
    let after = inside.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '^'));
    after.starts_with('}').then(|| &inside[..inside.len() - after.len()])
}

/// What stands between the braces of a repetition. Nothing beyond it is checked: texts may be megabytes of braces.
fn is_count(c: char) -> bool {
    c.is_ascii_digit() || c == ','
}

/// `{2}`, `{2,}`, `{2,5}`
fn repeats(text: &str) -> bool {
    let rest = text[1..].trim_start_matches(is_count);
    let inside = &text[1..text.len() - rest.len()];
    rest.starts_with('}') && !inside.is_empty() && !inside.starts_with(',') && inside.matches(',').count() < 2
}

fn ends_repetition(out: &str) -> bool {
    let before = out.trim_end_matches(is_count);
    before.len() < out.len() && before.ends_with('{')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_of_go_match_as_they_do_there() {
        for (pattern, text, matches) in [
            (r"^(\d+|\*)(/\d+)?(\s+(\d+|\*)(/\d+)?){4}$", "* * * * */5", true),
            (r"^\d$", "٣", false),
            (r"^[\w.-]+$", "a-b.c_1", true),
            (r"^{{.*}}$", "{{x}}", true),
            (r"^a{2,3}$", "aaa", true),
            (r"^[[:alpha:]]+$", "abc", true),
            (r"^[][a]+$", "[]a", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^[^\s]+$", "a b", false),
            (r"^\S+$", "ab", true),
            (r"^\D\W$", "é ", true),
            (r"\bé", "é", false),
            (r"^[a&&b]$", "&", true),
            (r"^\p{L}{2}\p{^L}\x{e9}$", "éa1é", true),
            (r"^[\w-.]+$", "a-b.c", true),
            (r"^[\s-a]$", "A", false),
            (r"^\<a\>$", "<a>", true),
        ] {
            assert_eq!(compile(pattern).unwrap().is_match(text), matches, "{pattern} {text}");
        }
        assert!(compile("(").unwrap_err().starts_with("error parsing regexp:"));
        assert!(compile("((a{1000}){1000}){1000}").is_err());
    }
}
