//! Paths to fields as definitions write them: `.spec.color`, `.spec['a.b'].c`.

use serde_json::Value;

/// Steps of a path within an `openAPIV3Schema`, and the schema it leads to.
///
/// # Errors
/// Upstream's text when the path leads nowhere. `keys`: names in brackets are allowed.
pub fn field_path<'s>(schema: &'s Value, path: &str, keys: bool) -> Result<(Vec<String>, &'s Value), String> {
    let steps = path_steps(path, keys)?;
    let mut found = schema;
    for step in &steps {
        let below = match found.get("properties").and_then(Value::as_object) {
            Some(properties) if !properties.is_empty() => properties.get(step),
            _ => found.get("additionalProperties").filter(|additional| additional.is_object()),
        };
        found = below.ok_or("does not refer to a valid field")?;
    }
    Ok((steps, found))
}

/// The names that a path goes through.
///
/// # Errors
/// It does not read.
pub fn path_steps(path: &str, keys: bool) -> Result<Vec<String>, String> {
    let (mut steps, mut rest) = (Vec::new(), path);
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('.') {
            if after.is_empty() {
                return Err("unexpected end of JSON path".to_owned());
            }
            // A delimiter that is where a name should be is taken for one.
            let end = after.find(['.', '[', ']']).unwrap_or(after.len()).max(1);
            steps.push(after[..end].to_owned());
            rest = &after[end..];
        } else if let Some(after) = rest.strip_prefix('[') {
            if !keys {
                return Err("array notation is not allowed".to_owned());
            }
            let (name, after) = quoted(after)?;
            steps.push(name);
            rest = match after.strip_prefix(']') {
                Some(rest) => rest,
                None if after.is_empty() => return Err("unexpected end of JSON path".to_owned()),
                None => return Err(format!("expected ] but got {after}")),
            };
        } else {
            let end = rest.find(['.', '[', ']']).filter(|end| *end > 0).unwrap_or(rest.len());
            return Err(format!("expected [ or . but got: {}", &rest[..end]));
        }
    }
    Ok(steps)
}

/// A name in single quotes, and what is behind it.
fn quoted(text: &str) -> Result<(String, &str), String> {
    let Some(inner) = text.strip_prefix('\'') else {
        let end = text.find(['.', '[', ']']).unwrap_or(text.len());
        return Err(format!("expected single quoted string but got {}", &text[..end]));
    };
    let mut name = String::new();
    let mut chars = inner.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '\'' => return Ok((name, &inner[at + 1..])),
            '\\' => match chars.next() {
                Some((_, c @ ('\'' | '\\' | '"'))) => name.push(c),
                _ => return Err("invalid string literal: invalid escape sequence".to_owned()),
            },
            c => name.push(c),
        }
    }
    Err(format!("expected single quoted string but got {text}"))
}
