//! `$(VAR)` in environment values, commands, arguments and subPathExpr.
//!
//! Variables may refer to earlier ones, so a few lines can stand for more text than there is memory: what they all expand to
//! is bounded.

use coracle_apimachinery::budget;

/// What the arguments and the environment of a program may have together, in bytes: the kernel starts none with more
/// (execve(2), limits on size).
pub const ROOM: usize = 6 << 20;

/// Why a text does not expand.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpansionError {
    /// No program could start with it.
    #[error(
        "variables and references expand to more than the limit (6 MiB for a container, 128 KiB for a probe, 4 KiB for a path)"
    )]
    TooLong,
    /// A reference that must have a value has none.
    #[error("missing value for {0}")]
    Missing(String),
}

/// Replaces references; `$$` stands for `$`, an unknown reference stays as it is. The result is taken from `room`.
///
/// # Errors
/// [`ExpansionError::TooLong`].
pub fn expand<'a>(
    text: &str,
    room: &mut usize,
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, ExpansionError> {
    try_expand(text, room, |name| Ok(lookup(name)))
}

/// As [`expand`], but a reference that is unknown or empty is an error: as a subPath it would mount more of the volume.
///
/// # Errors
/// See [`ExpansionError`].
pub fn expand_strict<'a>(
    text: &str,
    room: &mut usize,
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, ExpansionError> {
    try_expand(text, room, |name| {
        let value = lookup(name).filter(|value| !value.is_empty());
        value.map(Some).ok_or_else(|| ExpansionError::Missing(name.to_owned()))
    })
}

fn try_expand<'a>(
    text: &str,
    room: &mut usize,
    lookup: impl Fn(&str) -> Result<Option<&'a str>, ExpansionError>,
) -> Result<String, ExpansionError> {
    let mut result = String::with_capacity(text.len().min(*room));
    let mut push = |part: &str| -> Result<(), ExpansionError> {
        *room = room.checked_sub(part.len()).ok_or(ExpansionError::TooLong)?;
        budget::checkpoint();
        result.push_str(part);
        Ok(())
    };
    // Whether a parenthesis may still close: the rest is not searched for it again and again.
    let mut closes = true;
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        push(&rest[..at])?;
        let after = &rest[at + 1..];
        let name = after.strip_prefix('(').filter(|_| closes).and_then(|inner| inner.split_once(')'));
        if let Some(tail) = after.strip_prefix('$') {
            push("$")?;
            rest = tail;
        } else if let Some((name, tail)) = name {
            match lookup(name)? {
                Some(value) => push(value)?,
                None => push(&rest[at..at + name.len() + 3])?,
            }
            rest = tail;
        } else {
            closes &= !after.starts_with('(');
            push("$")?;
            rest = after;
        }
    }
    push(rest)?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_as_upstream_expands_them() {
        let lookup = |name: &str| (name == "A").then_some("1");
        for (text, expected) in [
            ("$(A)-$(A)", "1-1"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(B)", "$(B)"),
            ("$(A", "$(A"),
            ("$", "$"),
            ("a$b", "a$b"),
            ("$()", "$()"),
        ] {
            assert_eq!(expand(text, &mut 100, lookup).unwrap(), expected, "{text}");
        }
        assert_eq!(expand_strict("x/$(B)", &mut 100, lookup), Err(ExpansionError::Missing("B".to_owned())));
        assert_eq!(expand_strict("$(E)", &mut 100, |_| Some("")).unwrap_err().to_string(), "missing value for E");
    }

    #[test]
    fn all_texts_together_have_a_bound() {
        let (mut room, value) = (10, "12345");
        assert_eq!(expand("$(A)", &mut room, |_| Some(value)).unwrap(), value);
        assert_eq!(expand("$(A).", &mut room, |_| Some(value)), Err(ExpansionError::TooLong));
    }
}
