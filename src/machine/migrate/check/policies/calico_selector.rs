//! Parses Calico's selector language, as in `has(a) && b not in {'c', 'd'}`.

use super::model::{EVERYTHING, Key, Match, NOTHING};

/// Tenants write selectors, so they must not be able to exhaust the stack.
const MAX_DEPTH: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(super) enum SelectorError {
    #[error("a selector needs {expected} at `{rest:.40}`")]
    Syntax { expected: &'static str, rest: String },
    #[error("a selector has more than {} levels", MAX_DEPTH)]
    TooDeep,
}

struct Parser<'a> {
    rest: &'a str,
    key: fn(String) -> Key,
}

/// An empty selector matches everything. `key` interprets the names of labels.
pub(super) fn parse(selector: &str, key: fn(String) -> Key) -> Result<Match, SelectorError> {
    let mut parser = Parser { rest: selector.trim(), key };
    if parser.rest.is_empty() {
        return Ok(EVERYTHING);
    }
    let parsed = parser.disjunction(0)?;
    if parser.rest.is_empty() { Ok(parsed) } else { Err(parser.error("&& or ||")) }
}

impl Parser<'_> {
    fn disjunction(&mut self, depth: usize) -> Result<Match, SelectorError> {
        let mut parts = vec![self.conjunction(depth)?];
        while self.accept("||") {
            parts.push(self.conjunction(depth)?);
        }
        Ok(Match::Any(parts))
    }

    fn conjunction(&mut self, depth: usize) -> Result<Match, SelectorError> {
        let mut parts = vec![self.operand(depth)?];
        while self.accept("&&") {
            parts.push(self.operand(depth)?);
        }
        Ok(Match::All(parts))
    }

    fn operand(&mut self, depth: usize) -> Result<Match, SelectorError> {
        if depth > MAX_DEPTH {
            return Err(SelectorError::TooDeep);
        }
        if self.accept("!") {
            return Ok(self.operand(depth + 1)?.negated());
        }
        let enclosed = if self.accept("(") {
            self.disjunction(depth + 1)?
        } else if self.accept("has (") {
            Match::Has(self.label()?)
        } else if self.accept("all (") {
            EVERYTHING
        } else if self.accept("global (") {
            // It selects what has no namespace, and so no pod.
            NOTHING
        } else {
            return self.comparison();
        };
        self.require(")")?;
        Ok(enclosed)
    }

    fn comparison(&mut self) -> Result<Match, SelectorError> {
        let key = self.label()?;
        if self.accept("==") {
            Ok(Match::equals(key, &self.string()?))
        } else if self.accept("!=") {
            Ok(Match::equals(key, &self.string()?).negated())
        } else if self.accept("in") {
            Ok(Match::In(key, self.set()?))
        } else if self.accept("not in") {
            Ok(Match::In(key, self.set()?).negated())
        } else if self.accept("contains") {
            Ok(Match::Contains(key, self.string()?))
        } else if self.accept("starts with") {
            Ok(Match::StartsWith(key, self.string()?))
        } else if self.accept("ends with") {
            Ok(Match::EndsWith(key, self.string()?))
        } else {
            Err(self.error("an operator"))
        }
    }

    fn set(&mut self) -> Result<Vec<String>, SelectorError> {
        self.require("{")?;
        let mut values = Vec::new();
        while !self.rest.starts_with('}') {
            values.push(self.string()?);
            if !self.accept(",") {
                break;
            }
        }
        self.require("}")?;
        Ok(values)
    }

    fn label(&mut self) -> Result<Key, SelectorError> {
        let end = self.rest.find(|it: char| !it.is_ascii_alphanumeric() && !"_./-".contains(it));
        let (name, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        if name.is_empty() {
            return Err(self.error("a label"));
        }
        self.rest = rest.trim_start();
        Ok((self.key)(name.to_owned()))
    }

    fn string(&mut self) -> Result<String, SelectorError> {
        let input = self.rest;
        let quoted = ['"', '\''].into_iter().find_map(|quote| input.strip_prefix(quote)?.split_once(quote));
        let (value, rest) = quoted.ok_or_else(|| self.error("a quoted value"))?;
        self.rest = rest.trim_start();
        Ok(value.to_owned())
    }

    /// Consumes all of the space-separated tokens, or nothing.
    fn accept(&mut self, tokens: &str) -> bool {
        let rest = tokens.split(' ').try_fold(self.rest, |rest, token| rest.strip_prefix(token).map(str::trim_start));
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn require(&mut self, token: &'static str) -> Result<(), SelectorError> {
        if self.accept(token) { Ok(()) } else { Err(self.error(token)) }
    }

    fn error(&self, expected: &'static str) -> SelectorError {
        SelectorError::Syntax { expected, rest: self.rest.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::model::Endpoint;
    use super::*;

    #[test]
    fn every_operator_is_evaluated() {
        let pod = Endpoint::default().with_labels(Key::Label, &serde_json::json!({"app": "kube-dns", "hash": "a b"}));
        for (selector, expected) in [
            ("", true),
            ("all( )", true),
            ("global()", false),
            ("app==\"kube-dns\"&&hash == 'a b'", true),
            ("app != 'kube-dns'", false),
            ("absent != 'a' && absent not  in {'a'}", true),
            ("app in {'a', \"kube-dns\"}", true),
            ("app in {}", false),
            ("app starts with 'kube' && app ends with 'dns' && app contains '-'", true),
            ("app starts with 'dns' || app ends with 'kube' || app contains 'x'", false),
            ("has(app) || has(a) && has(b)", true),
            ("(has(app) || has(a)) && has(b)", false),
            ("! has(app)", false),
        ] {
            assert_eq!(parse(selector, Key::Label).unwrap().matches(&pod), expected, "{selector}");
        }
    }

    #[test]
    fn malformed_selectors_are_refused() {
        let deep = "(!".repeat(100_000);
        for selector in ["a", "a = 'b'", "a == b", "a == 'b", "a in {'b',", "has(é)", "all() all()", deep.as_str()] {
            assert!(parse(selector, Key::Label).is_err(), "{selector:.40}");
        }
    }
}
