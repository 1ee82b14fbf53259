//! JSON paths of printer columns, as `k8s.io/client-go/util/jsonpath` reads them: `.spec.ports[0].port`,
//! `.status.conditions[?(@.type=="Ready")].status`.

use serde_json::Value;
use std::cmp::Ordering;

/// Values that one evaluation steps at: `..` multiplies them.
const STEPS_MAX: usize = 100_000;

/// A path that was read.
#[derive(Clone, Debug)]
pub struct Path(Vec<Step>);

#[derive(Clone, Debug)]
enum Step {
    Field(String),
    /// `*`
    All,
    /// `..`
    Below,
    /// `[from:to:by]`
    Slice {
        from: Option<i64>,
        to: To,
        by: Option<i64>,
    },
    /// `[a,b]`
    Any(Vec<Path>),
    /// `[?(left op right)]`; without a comparison the left side has to be there.
    Filter(Path, Option<(String, Operand)>),
}

#[derive(Clone, Debug)]
enum To {
    /// One item: the end follows from the start.
    Next,
    End,
    At(i64),
}

#[derive(Clone, Debug)]
enum Operand {
    Literal(Value),
    Path(Path),
}

impl Path {
    /// Reads a path.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(text: &str) -> Result<Path, String> {
        let (mut steps, mut rest) = (Vec::new(), text);
        while let Some(c) = rest.chars().next() {
            if let Some(after) = rest.strip_prefix("[?(") {
                let (filter, after) = filter(after)?;
                steps.push(filter);
                rest = after;
            } else if let Some(after) = rest.strip_prefix("..") {
                if matches!(steps.last(), Some(Step::Below)) {
                    return Err("invalid multiple recursive descent".to_owned());
                }
                steps.push(Step::Below);
                rest = after;
                if rest.starts_with(|c: char| c == '_' || c.is_alphanumeric()) {
                    rest = field(rest, &mut steps);
                }
            } else if let Some(after) = rest.strip_prefix('[') {
                let (inside, after) = after.split_once(']').ok_or("unterminated array")?;
                brackets(inside, &mut steps)?;
                rest = after;
            } else if let Some(after) = rest.strip_prefix('.') {
                rest = field(after, &mut steps);
            } else if matches!(c, ' ' | '@' | '$') {
                rest = &rest[1..];
            } else {
                return Err(format!("unrecognized character in action: {c:?}"));
            }
        }
        Ok(Path(steps))
    }

    /// The first value that the path leads to.
    pub fn first<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        self.find(vec![value], &mut 0)?.into_iter().next()
    }

    /// None when something on the way is of another type than the path wants.
    fn find<'v>(&self, mut values: Vec<&'v Value>, steps: &mut usize) -> Option<Vec<&'v Value>> {
        for step in &self.0 {
            let mut next = Vec::new();
            for value in values {
                *steps += 1;
                if *steps > STEPS_MAX {
                    return None;
                }
                step.take(value, &mut next, steps)?;
            }
            values = next;
        }
        Some(values)
    }
}

impl Step {
    fn take<'v>(&self, value: &'v Value, out: &mut Vec<&'v Value>, steps: &mut usize) -> Option<()> {
        match (self, value) {
            (_, Value::Null) => {}
            (Step::Field(name), value) => out.extend(value.get(name)),
            (Step::All, Value::Object(map)) => out.extend(map.values()),
            (Step::All, Value::Array(items)) => out.extend(items),
            (Step::All, _) => {}
            (Step::Below, value) => below(value, out, steps)?,
            (Step::Slice { from, to, by }, Value::Array(items)) => {
                let length = i64::try_from(items.len()).ok()?;
                let place = |at: i64| if at < 0 { at + length } else { at };
                let start = place(from.unwrap_or(0));
                let end = match to {
                    To::Next => start + 1,
                    To::End => length,
                    To::At(at) => place(*at),
                };
                if start == end {
                    return Some(());
                }
                let range = usize::try_from(start).ok()?..usize::try_from(end).ok()?;
                let by = usize::try_from(by.unwrap_or(1)).ok().filter(|by| *by > 0)?;
                out.extend(items.get(range)?.iter().step_by(by));
            }
            (Step::Any(paths), value) => {
                for path in paths {
                    out.extend(path.find(vec![value], steps)?);
                }
            }
            (Step::Filter(left, comparison), Value::Array(items)) => {
                for item in items {
                    if holds(item, left, comparison.as_ref(), steps)? {
                        out.push(item);
                    }
                }
            }
            (Step::Slice { .. } | Step::Filter(..), _) => return None,
        }
        Some(())
    }
}

/// All objects and lists, from the outside in.
fn below<'v>(value: &'v Value, out: &mut Vec<&'v Value>, steps: &mut usize) -> Option<()> {
    *steps += 1;
    if *steps > STEPS_MAX {
        return None;
    }
    match value {
        Value::Object(map) if !map.is_empty() => {
            out.push(value);
            map.values().try_for_each(|value| below(value, out, steps))
        }
        Value::Array(items) if !items.is_empty() => {
            out.push(value);
            items.iter().try_for_each(|value| below(value, out, steps))
        }
        _ => Some(()),
    }
}

fn holds(item: &Value, left: &Path, comparison: Option<&(String, Operand)>, steps: &mut usize) -> Option<bool> {
    let lefts = left.find(vec![item], steps);
    let Some((operator, right)) = comparison else { return Some(lefts.is_some_and(|found| !found.is_empty())) };
    let left = match lefts?.as_slice() {
        [] => return Some(false),
        [left] => *left,
        _ => return None,
    };
    let found;
    let right = match right {
        Operand::Literal(value) => value,
        Operand::Path(path) => {
            found = path.find(vec![item], steps)?;
            match found.as_slice() {
                [] => return Some(false),
                [right] => *right,
                _ => return None,
            }
        }
    };
    let order = match (left, right) {
        (Value::String(a), Value::String(b)) => a.cmp(b),
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::Number(a), Value::Number(b)) => a.as_f64()?.partial_cmp(&b.as_f64()?)?,
        _ => return None,
    };
    Some(match operator.as_str() {
        "==" => order == Ordering::Equal,
        "!=" => order != Ordering::Equal,
        "<" => order == Ordering::Less,
        "<=" => order != Ordering::Greater,
        ">" => order == Ordering::Greater,
        ">=" => order != Ordering::Less,
        _ => return None,
    })
}

/// Reads a name up to the next step; gives the rest. A backslash keeps the character behind it.
fn field<'t>(text: &'t str, steps: &mut Vec<Step>) -> &'t str {
    let mut name = String::new();
    let mut chars = text.char_indices();
    let mut end = text.len();
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => name.extend(chars.next().map(|(_, c)| c)),
            ' ' | '\t' | '\r' | '\n' | '.' | ',' | '[' | ']' | '$' | '@' | '{' | '}' => {
                end = at;
                break;
            }
            c => name.push(c),
        }
    }
    steps.push(if name == "*" { Step::All } else { Step::Field(name) });
    &text[end..]
}

fn brackets(text: &str, steps: &mut Vec<Step>) -> Result<(), String> {
    if text.contains(',') {
        let paths: Result<Vec<Path>, String> =
            text.split(',').map(|part| Path::parse(&format!("[{}]", part.trim_matches(' ')))).collect();
        steps.push(Step::Any(paths?));
        return Ok(());
    }
    if let Some(key) = text.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        steps.extend(Path::parse(&format!(".{key}"))?.0);
        return Ok(());
    }
    if text == "*" {
        steps.push(Step::Slice { from: None, to: To::End, by: None });
        return Ok(());
    }
    let number = |text: &str| match text {
        "" => Ok(None),
        text => text.parse::<i32>().map(|n| Some(i64::from(n))).map_err(|_| format!("invalid array index {text}")),
    };
    let parts: Vec<&str> = text.split(':').collect();
    let (from, to, by) = match parts.as_slice() {
        [""] => return Err("invalid array index ".to_owned()),
        [at] => (number(at)?, To::Next, None),
        [from, to] => (number(from)?, number(to)?.map_or(To::End, To::At), None),
        [from, to, by] => (number(from)?, number(to)?.map_or(To::End, To::At), number(by)?),
        _ => return Err(format!("invalid array index {text}")),
    };
    steps.push(Step::Slice { from, to, by });
    Ok(())
}

/// Reads a filter behind `[?(`; gives what is behind `)]`.
fn filter(text: &str) -> Result<(Step, &str), String> {
    let (mut quote, mut escaped, mut end) = (None, false, None);
    for (at, c) in text.char_indices() {
        match (quote, c) {
            _ if escaped => escaped = false,
            (Some(_), '\\') => escaped = true,
            (Some(open), c) if c == open => quote = None,
            (None, '"' | '\'') => quote = Some(c),
            (None, ')') => {
                end = Some(at);
                break;
            }
            _ => {}
        }
    }
    let end = end.ok_or("unterminated filter")?;
    let (inside, rest) = (&text[..end], &text[end + 1..]);
    let rest = rest.strip_prefix(']').ok_or("unclosed array expect ]")?;
    let is_operator = |c: char| matches!(c, '!' | '<' | '>' | '=');
    let Some(start) = inside.find(is_operator).filter(|start| *start > 0) else {
        return Ok((Step::Filter(Path::parse(inside)?, None), rest));
    };
    let behind = inside[start..].trim_start_matches(is_operator);
    let operator = inside[start..inside.len() - behind.len()].to_owned();
    let right = behind.trim();
    let literal = match right.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            let inner = right[1..].strip_suffix(quote).ok_or("unterminated quoted string")?;
            Some(Value::String(inner.replace(&format!("\\{quote}"), &quote.to_string())))
        }
        Some('0'..='9' | '-' | '+') => {
            let number =
                right.trim_start_matches('+').parse::<f64>().map_err(|_| format!("cannot parse number {right}"))?;
            Some(Value::from(number))
        }
        _ => right.parse::<bool>().ok().map(Value::Bool),
    };
    let right = match literal {
        Some(value) => Operand::Literal(value),
        None => Operand::Path(Path::parse(right)?),
    };
    Ok((Step::Filter(Path::parse(&inside[..start])?, Some((operator, right))), rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn paths_find_what_columns_show() {
        let object = json!({"spec": {"replicas": 3, "ports": [{"port": 80}, {"port": 443}], "a.b": 1},
            "status": {"conditions": [{"type": "Synced", "status": "False"}, {"type": "Ready", "status": "True"}]}});
        for (path, wanted) in [
            (".spec.replicas", json!(3)),
            ("spec.replicas", Value::Null),
            (".spec.ports[1].port", json!(443)),
            (".spec.ports[-1].port", json!(443)),
            (".spec.ports[*].port", json!(80)),
            (".spec.ports[1:].port", json!(443)),
            (".spec.ports[5].port", Value::Null),
            (r".spec.a\.b", json!(1)),
            (r".spec['a\.b']", json!(1)),
            (r#".status.conditions[?(@.type=="Ready")].status"#, json!("True")),
            (r#".status.conditions[?(@.type == 'Ready')].status"#, json!("True")),
            (".spec.ports[?(@.port>100)].port", json!(443)),
            ("..port", json!(80)),
            (".nothing.at.all", Value::Null),
        ] {
            let found = Path::parse(path).ok().and_then(|path| path.first(&object).cloned());
            assert_eq!(found.unwrap_or_default(), wanted, "{path}");
        }
    }

    #[test]
    fn paths_that_are_none_are_refused_and_none_looks_for_ever() {
        for path in [".a[", ".a[x]", "[?(", "[?(@.a==\"b)]", "a", "....", "{"] {
            assert!(Path::parse(path).is_err(), "{path}");
        }
        let deep = (0..100).fold(json!({"a": 1}), |inner, _| json!({"a": inner, "b": [1, 2]}));
        assert!(Path::parse("..a..a..a..a..a..a").unwrap().first(&deep).is_none());
    }
}
