//! What a scalar means, by the rules of go-yaml v2: YAML 1.1 without base 60, with Go's integer literals.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// The prefix that `!!` stands for.
pub(super) const CORE_TAGS: &str = "tag:yaml.org,2002:";

/// The meaning of a scalar.
pub(super) enum Meaning {
    /// The string as it is written.
    Text,
    Value(Value),
    /// Infinity or NaN, which JSON lacks.
    NotFinite,
}

/// # Errors
/// The text does not suit its tag.
pub(super) fn resolve(text: &str, is_plain: bool, tag: Option<&str>) -> Result<Meaning, String> {
    let Some(tag) = tag else { return Ok(if is_plain { plain(text) } else { Meaning::Text }) };
    let name = tag.strip_prefix(CORE_TAGS).unwrap_or_default();
    match (name, plain(text)) {
        ("binary", _) => {
            let bytes = STANDARD.decode(text.replace(['\n', '\r'], ""));
            let bytes = bytes.map_err(|_| "!!binary value contains invalid base64 data")?;
            Ok(Meaning::Value(String::from_utf8_lossy(&bytes).into()))
        }
        ("int", Meaning::Value(value)) if integer(&text.replace('_', "")).is_some() => Ok(Meaning::Value(value)),
        ("bool", meaning @ Meaning::Value(Value::Bool(_)))
        | ("null", meaning @ Meaning::Value(Value::Null))
        | ("float", meaning @ (Meaning::Value(Value::Number(_)) | Meaning::NotFinite)) => Ok(meaning),
        ("bool" | "null" | "int" | "float", _) => Err(format!("cannot decode the value as a !!{name}")),
        _ => Ok(Meaning::Text),
    }
}

fn plain(text: &str) -> Meaning {
    let value = match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => Some(true.into()),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => Some(false.into()),
        ".nan" | ".NaN" | ".NAN" => return Meaning::NotFinite,
        _ if matches!(text.strip_prefix(['+', '-']).unwrap_or(text), ".inf" | ".Inf" | ".INF") => {
            return Meaning::NotFinite;
        }
        _ if text.starts_with('.') => float(text),
        _ if text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-')) => {
            let digits = text.replace('_', "");
            integer(&digits).or_else(|| float(&digits))
        }
        _ => None,
    };
    value.map_or(Meaning::Text, Meaning::Value)
}

fn integer(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    if text.starts_with('-') { 0i64.checked_sub_unsigned(magnitude).map(Value::from) } else { Some(magnitude.into()) }
}

/// A whole number becomes an integer, as it does on its way through Go's JSON: `replicas: 2.0` is valid.
fn float(text: &str) -> Option<Value> {
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let whole = (number.fract() == 0.0 && number.abs() < 1e20).then(|| integer(&number.to_string()));
    Some(whole.flatten().unwrap_or_else(|| number.into()))
}

/// The string that a key becomes; none for null and collections.
pub(super) fn key(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        // Upstream prints keys with single precision.
        Value::Number(number) if number.is_f64() => number.as_f64().map(|number| (number as f32).to_string()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Whether go-yaml, or another reader of YAML 1.1 or 1.2, may take this plain scalar for something other than a string, or
/// the reader of files for a slip.
pub(super) fn is_ambiguous(text: &str) -> bool {
    matches!(text, "<<" | "=")
        || !matches!(plain(text), Meaning::Text)
        || resembles_number(text)
        || resembles_date(text)
        || super::slip::of_plain(text).is_some() && text.trim_matches([' ', '\t']) == text
}

/// Unlike [`plain`], without a limit on the magnitude, and with base 60.
fn resembles_number(text: &str) -> bool {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if unsigned == "." || !unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        return false;
    }
    let digits = unsigned.replace('_', "");
    if let [b'0', b'x' | b'o' | b'b', rest @ ..] = digits.as_bytes() {
        // go-yaml accepts a sign after `0b`.
        return rest.iter().all(|byte| byte.is_ascii_hexdigit() || matches!(byte, b'+' | b'-'));
    }
    let (whole, fraction) = digits.split_once('.').unwrap_or((&digits, ""));
    let mut places = whole.split(':');
    let is_place = |place: &str| matches!(place.as_bytes(), [b'0'..=b'9'] | [b'0'..=b'5', b'0'..=b'9']);
    digits.parse::<f64>().is_ok()
        || (places.next().is_some_and(is_digits) && places.all(is_place) && is_digits(fraction))
}

/// A date, alone or before a time.
fn resembles_date(text: &str) -> bool {
    let mut fields = text.split(['T', 't', ' ']).next().unwrap_or(text).split('-');
    let mut has_field = |min: usize, max: usize| {
        fields.next().is_some_and(|field| (min..=max).contains(&field.len()) && is_digits(field))
    };
    has_field(4, 4) && has_field(1, 2) && has_field(1, 2) && fields.next().is_none()
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}
