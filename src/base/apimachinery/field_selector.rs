//! Field selectors: the grammar of `fieldSelector=` with upstream's texts, and matching.

use std::borrow::Cow;

/// All terms must hold; none at all matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

/// `field=value` or `field!=value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    pub field: String,
    pub value: String,
    pub equals: bool,
}

impl FieldSelector {
    /// Parses `a=b,c!=d`; `\` escapes `\`, `,` and `=` in values.
    ///
    /// # Errors
    /// Upstream's text for what is wrong.
    pub fn parse(text: &str) -> Result<FieldSelector, String> {
        let mut parts = split_terms(text);
        parts.sort_unstable();
        let mut terms = Vec::new();
        for part in parts.into_iter().filter(|p| !p.is_empty()) {
            let Some((field, equals, value)) = split_term(part) else {
                return Err(format!("invalid selector: '{text}'; can't understand '{part}'"));
            };
            terms.push(Term { field: field.to_owned(), value: unescape(value)?, equals });
        }
        // Upstream leaves out an empty `has` term only for both parts empty.
        terms.retain(|t| !(t.equals && t.field.is_empty() && t.value.is_empty()));
        Ok(FieldSelector { terms })
    }

    /// The same selector, for objects of this name only.
    pub fn named(mut self, name: &str) -> FieldSelector {
        if self.exact("metadata.name") != Some(name) {
            self.terms.push(Term { field: "metadata.name".to_owned(), value: name.to_owned(), equals: true });
        }
        self
    }

    /// Whether it matches everything.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// The terms, all of which must hold.
    pub fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// The terms, for who knows fields by other names.
    pub fn terms_mut(&mut self) -> &mut [Term] {
        &mut self.terms
    }

    /// The one value that `field` must have, if the selector says so.
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|t| t.field == field && t.equals).map(|t| t.value.as_str())
    }

    /// Whether an object with these field values satisfies it; a missing field is empty.
    pub fn matches<'a>(&self, lookup: impl Fn(&str) -> Cow<'a, str>) -> bool {
        // Terms are sorted: a field that many of them name is looked up once or twice.
        let mut last: Option<(&str, Cow<'a, str>)> = None;
        self.terms.iter().all(|term| {
            let value = match last.take().filter(|(field, _)| *field == term.field) {
                Some((_, value)) => value,
                None => lookup(&term.field),
            };
            let matches = (value == term.value) == term.equals;
            last = Some((&term.field, value));
            matches
        })
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    if text.is_empty() {
        return Vec::new();
    }
    let mut terms = Vec::new();
    let (mut start, mut escaped) = (0, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                terms.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[start..]);
    terms
}

fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    for (at, _) in term.char_indices() {
        let rest = &term[at..];
        for (operator, equals) in [("!=", false), ("==", true), ("=", true)] {
            if let Some(value) = rest.strip_prefix(operator) {
                return Some((&term[..at], equals, value));
            }
        }
    }
    None
}

fn unescape(value: &str) -> Result<String, String> {
    let mut out = String::with_capacity(value.len());
    let mut characters = value.chars();
    while let Some(c) = characters.next() {
        match c {
            '\\' => match characters.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                Some(c) => return Err(format!("invalid field selector: invalid escape sequence: \\{c}")),
                None => return Err("invalid field selector: invalid escape sequence: \\".to_owned()),
            },
            ',' | '=' => {
                return Err(format!("invalid field selector: unescaped character in value: {}", c as u32));
            }
            c => out.push(c),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_in_the_path_counts_beside_the_selector() {
        let other = FieldSelector::parse("metadata.name=q").unwrap().named("p");
        for name in ["p", "q"] {
            assert!(!other.matches(|_| name.into()), "{name}");
        }
        let same = FieldSelector::parse("metadata.name=p").unwrap().named("p");
        assert_eq!((same.exact("metadata.name"), same.terms().len()), (Some("p"), 1));
    }

    #[test]
    fn grammar() {
        let selector = FieldSelector::parse(r"metadata.name=a\,b,spec.nodeName!=").unwrap();
        assert_eq!(selector.exact("metadata.name"), Some("a,b"));
        assert!(selector.matches(|f| if f == "metadata.name" { "a,b".into() } else { "n".into() }));
        assert!(!selector.matches(|f| if f == "metadata.name" { "a,b".into() } else { "".into() }));
        assert_eq!(FieldSelector::parse("x").unwrap_err(), "invalid selector: 'x'; can't understand 'x'");
        assert!(FieldSelector::parse(r"a=b\c").is_err());
    }

    #[test]
    fn a_field_is_looked_up_once_however_many_terms_name_it() {
        let text = (0..1000).map(|n| format!("metadata.name!=a{n}")).collect::<Vec<_>>().join(",");
        let lookups = std::cell::Cell::new(0);
        let matches = FieldSelector::parse(&text).unwrap().matches(|_| {
            lookups.set(lookups.get() + 1);
            "b".into()
        });
        assert_eq!((matches, lookups.get()), (true, 1));
    }
}
