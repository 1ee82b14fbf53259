//! Finds the values in a message by the words before them. A log may have escaped the message, and a limit may have cut it off.

use std::ops::Range;

use super::{CLOSE, OPEN, end_of_run, has_mark, mark_key};

/// Validation repeats a value in the field's path and in its explanation. Repeats are searched this many bytes around it.
const REPEAT_DISTANCE: usize = 512;
/// A shorter value also occurs by chance.
const REPEAT_MIN: usize = 6;
/// The parts between the escapes of a value whose repeats are searched.
const REPEAT_PARTS: usize = 8;
/// Characters of the shortest word that counts as generated.
const GENERATED_MIN: usize = 6;
/// Bytes and words between a wording and its [`Form::Setting`].
const SETTING_BYTES: usize = 120;
const SETTING_WORDS: usize = 3;
/// The causes that are kept after a [`Form::Command`]. Runtimes repeat the command before them.
const EXEC_ERRORS: [&str; 6] = [
    ": executable file not found in $PATH",
    ": no such file or directory",
    ": permission denied",
    ": is a directory",
    ": exec format error",
    " not found in $PATH",
];

/// How a value continues after its wording.
#[derive(Clone, Copy)]
enum Form {
    /// Up to the closing mark.
    Marked,
    /// A quoted string.
    Quoted,
    /// A quoted string, and free text up to the end of the message.
    QuotedAndRest,
    /// A quoted string, a number, or JSON.
    Literal,
    /// The name of a setting, then a quoted string and a colon.
    Setting,
    /// A quoted command, whose program may be shown.
    Command,
    /// A quoted URL, whose query may have any character.
    Query,
    /// The name of an object in quotes. It is a value if no object can have it.
    Name,
    /// Names that commas separate, up to this text. They are a value if no object can have one of them.
    NamesUntil(&'static str),
    /// A key, quoted or not. It is a value unless it looks like a name.
    Key,
    /// Free text up to the last occurrence of this text.
    Until(&'static str),
    /// Free text up to the end of the message.
    Rest,
}

const WORDINGS: &[(&str, Form)] = &[
    (OPEN, Form::Marked),
    // Validation and decoding by the API.
    ("Invalid value: ", Form::Literal),
    ("Unsupported value: ", Form::Literal),
    ("Duplicate value: ", Form::Literal),
    ("duplicate entries for key ", Form::Literal),
    ("cannot unmarshal number ", Form::Literal),
    ("parsing time ", Form::Quoted),
    ("cannot parse ", Form::Quoted),
    (", got &", Form::Rest),
    ("pod updates may not change fields", Form::Rest),
    ("fieldPath: field label not supported: ", Form::Rest),
    ("does not support subscript: ", Form::Rest),
    // References that the API does not validate.
    ("secret ", Form::Name),
    ("secrets ", Form::Name),
    ("Secret ", Form::Name),
    ("configmap ", Form::Name),
    ("configmaps ", Form::Name),
    ("ConfigMap ", Form::Name),
    ("persistentvolumeclaim ", Form::Name),
    ("persistentvolumeclaims ", Form::Name),
    ("image pull secrets (", Form::NamesUntil("); attempting to pull")),
    ("find key ", Form::Key),
    ("non-existent config key: ", Form::Key),
    ("non-existent secret key: ", Form::Key),
    ("has no key ", Form::Key),
    ("default image tag ", Form::Quoted),
    ("parse image name ", Form::Quoted),
    ("repository name (", Form::Until(") must be lowercase")),
    // go-yaml, serde and base64.
    ("anchor ", Form::Quoted),
    ("invalid type: string ", Form::Quoted),
    ("invalid type: integer ", Form::Quoted),
    ("invalid value: string ", Form::Quoted),
    ("invalid value: integer ", Form::Quoted),
    ("unknown variant ", Form::Quoted),
    ("Invalid symbol ", Form::Literal),
    // Webhooks and policies.
    ("denied the request: ", Form::Rest),
    ("denied request: ", Form::Rest),
    ("an error on the server (", Form::Quoted),
    // Kubelets and runtimes.
    (" probe failed: ", Form::Rest),
    (" probe warning: ", Form::Rest),
    (" probe errored", Form::Rest),
    (" lifecycle hook (", Form::Rest),
    ("command [", Form::Rest),
    ("command ", Form::QuotedAndRest),
    ("SubPath ", Form::Quoted),
    ("exec: ", Form::Command),
    ("executable file ", Form::Command),
    ("Get ", Form::Query),
    // Coracle's own forms: `--FLAG "VALUE": PROBLEM`, the same from a file, a variable or a spec, and `FIELD is "VALUE"`.
    ("--", Form::Setting),
    (": line ", Form::Setting),
    ("CORACLE_", Form::Setting),
    ("K3S_", Form::Setting),
    ("spec.", Form::Setting),
    (" is ", Form::Quoted),
    ("unknown value ", Form::Quoted),
    ("middleware ", Form::Quoted),
    (" log has: ", Form::Rest),
    ("the log of container ", Form::Rest),
    ("logging an error: ", Form::Rest),
];

/// Where one message has users' values or the output of their programs. The ranges may overlap.
#[must_use]
pub fn values(message: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for (wording, form) in WORDINGS {
        // No value is read twice for one wording, so the time is linear.
        let mut done = 0;
        for (position, _) in message.match_indices(wording) {
            let start = position + wording.len();
            if position < done {
                continue;
            }
            let Some(value) = form.value(message, start) else { continue };
            done = value.end;
            if matches!(form, Form::Literal | Form::Setting) {
                found.extend(repeats(message, &value));
            }
            if matches!(form, Form::Setting) {
                found.extend(quoted_parts(message, &value));
            }
            found.push(value);
        }
    }
    // Other programs have wordings of their own.
    for string in strings(message, 0).filter(|string| has_generated_word(&message[string.clone()])) {
        found.extend(repeats(message, &string));
        found.push(string);
    }
    found.retain(|value| !value.is_empty());
    found
}

impl Form {
    fn value(self, text: &str, start: usize) -> Option<Range<usize>> {
        match self {
            Form::Marked => {
                let end = text[start..].find(CLOSE).map_or(text.len(), |length| start + length + CLOSE.len());
                Some(start - OPEN.len()..end)
            }
            Form::Quoted => quoted(text, start),
            Form::QuotedAndRest => Some(quoted(text, start)?.start..text.len()),
            Form::Literal => Some(quoted(text, start).unwrap_or_else(|| start..end_of_json(text, start))),
            Form::Setting => setting(text, start),
            Form::Command => command(text, start),
            Form::Query => {
                let url = quoted(text, start)?;
                Some(text[url.clone()].find('?').map_or(url.end, |query| url.start + query + 1)..url.end)
            }
            Form::Name => Some(value_or_nothing(quoted(text, start)?, text, &|name| !is_name(name))),
            Form::NamesUntil(closing) => {
                Some(value_or_nothing(until(text, start, closing), text, &|names| !names.split(", ").all(is_name)))
            }
            Form::Key => {
                let word = || start..end_of_run(text, start, &|next| !next.is_whitespace() && !"\"\\,;".contains(next));
                Some(value_or_nothing(quoted(text, start).unwrap_or_else(word), text, &|key| has_mark(&mark_key(key))))
            }
            Form::Until(closing) => Some(until(text, start, closing)),
            Form::Rest => Some(start..text.len()),
        }
    }
}

/// What is no value yields an empty range at its end, so that it is not read again.
fn value_or_nothing(range: Range<usize>, text: &str, is_value: &dyn Fn(&str) -> bool) -> Range<usize> {
    if is_value(&text[range.clone()]) { range } else { range.end..range.end }
}

/// Whether it has only the characters of `NAMESPACE/NAME`.
fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-./".contains(&byte))
}

/// The value may contain `closing` too, and a limit may have cut it off.
fn until(text: &str, start: usize, closing: &str) -> Range<usize> {
    start..text[start..].rfind(closing).map_or(text.len(), |length| start + length)
}

/// The content of the string whose opening quotation mark, escaped or not, is at `start`.
fn quoted(text: &str, start: usize) -> Option<Range<usize>> {
    let bytes = text.as_bytes();
    let opening = end_of_run(text, start, &|next| next == '\\');
    let quote = *bytes.get(opening).filter(|byte| b"\"'`".contains(byte))?;
    // Each round of escaping doubles the backslashes before a quotation mark, and adds one.
    let (level, mut backslashes) = (opening - start, 0);
    for (position, byte) in bytes.iter().enumerate().skip(opening + 1) {
        if *byte == quote && backslashes % (2 * level + 2) == level {
            return Some(opening + 1..position - level);
        }
        backslashes = if *byte == b'\\' { backslashes + 1 } else { 0 };
    }
    Some(opening + 1..text.len())
}

/// The contents of the quoted strings from `start` on that follow a blank.
fn strings(text: &str, mut start: usize) -> impl Iterator<Item = Range<usize>> {
    std::iter::from_fn(move || {
        let string = text[start..].match_indices(' ').find_map(|(offset, _)| quoted(text, start + offset + 1))?;
        start = string.end;
        Some(string)
    })
}

/// Names of objects have no capitals, and quantities such as `1024Mi` have digits only before their unit.
fn has_generated_word(text: &str) -> bool {
    text.split(|next: char| !next.is_ascii_alphanumeric()).any(|word| {
        let rest = word.trim_start_matches(|next: char| next.is_ascii_digit()).as_bytes();
        let classes = [u8::is_ascii_digit, u8::is_ascii_lowercase, u8::is_ascii_uppercase];
        word.len() >= GENERATED_MIN && classes.iter().all(|is_of_class| rest.iter().any(is_of_class))
    })
}

/// The end of a number, a list or an object; `start` if there is none.
fn end_of_json(text: &str, start: usize) -> usize {
    if !text[start..].starts_with(['{', '[']) {
        return end_of_run(text, start, &|next| next.is_ascii_digit() || "-.".contains(next));
    }
    let (mut position, mut depth) = (start, 0_usize);
    while let Some(byte) = text.as_bytes().get(position) {
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' if depth == 1 => return position + 1,
            b'}' | b']' => depth -= 1,
            b'"' | b'\\' => {
                let last = quoted(text, position).map_or(position, |string| string.end);
                position = end_of_run(text, last, &|next| next == '\\');
            }
            _ => {}
        }
        position += 1;
    }
    text.len()
}

fn setting(text: &str, start: usize) -> Option<Range<usize>> {
    let near = &text[..text.floor_char_boundary(start + SETTING_BYTES)];
    let end = end_of_run(near, start, &|next| next.is_ascii_alphanumeric() || " +-.:_".contains(next));
    let name = &text[start..end];
    if !name.ends_with(' ') || name.matches(' ').count() > SETTING_WORDS {
        return None;
    }
    let value = quoted(text, end)?;
    let rest = text[value.end..].trim_start_matches('\\');
    (matches!(rest, "" | "\"" | "\"...") || rest.starts_with("\":")).then_some(value)
}

/// A command that is written as one string is quoted whole, with its variables expanded and without escapes.
fn command(text: &str, start: usize) -> Option<Range<usize>> {
    let opening = end_of_run(text, start, &|next| next == '\\');
    if !text[opening..].starts_with(['"', '`']) {
        return None;
    }
    let program_end = end_of_run(text, opening + 1, &|next| next.is_ascii_alphanumeric() || "/._-".contains(next));
    let rest = &text[program_end..];
    if ["\": ", "` "].iter().any(|closing| rest.trim_start_matches('\\').starts_with(closing)) {
        return None;
    }
    let cause = EXEC_ERRORS.iter().find(|cause| rest.ends_with(**cause)).map_or(0, |cause| cause.len());
    let end = text.len() - cause;
    Some(end_of_run(&text[..end], program_end, &|next| next == ' ' || next == '=')..end)
}

/// The explanation of a refused list quotes the item that is wrong.
fn quoted_parts(text: &str, value: &Range<usize>) -> Vec<Range<usize>> {
    let near = &text[..text.floor_char_boundary(value.end + REPEAT_DISTANCE)];
    strings(near, value.end).filter(|part| text[value.clone()].contains(&text[part.clone()])).collect()
}

/// An explanation may repeat a value without its escapes, so the parts between them are searched too.
fn repeats(text: &str, value: &Range<usize>) -> Vec<Range<usize>> {
    let whole = &text[value.clone()];
    let mut wanted = vec![whole];
    if let Some((head, rest)) = whole.split_once('\\').filter(|_| !whole.starts_with(['{', '['])) {
        let parts = rest.split('\\').filter_map(|escaped| escaped.get(1..)).filter(|part| part.len() >= REPEAT_MIN);
        wanted.extend(parts.take(REPEAT_PARTS).chain([head]));
    }
    wanted.retain(|part| part.len() >= REPEAT_MIN);
    let first = text.floor_char_boundary(value.start.saturating_sub(REPEAT_DISTANCE));
    let near = &text[first..text.floor_char_boundary(value.end + value.len() + REPEAT_DISTANCE)];
    let found = wanted.into_iter().flat_map(|part| near.match_indices(part));
    found.map(|(offset, part)| first + offset..first + offset + part.len()).collect()
}
