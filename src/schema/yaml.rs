//! YAML documents to JSON values, as `sigs.k8s.io/yaml` converts them: keys become strings, of duplicates the last wins.
//!
//! Time and memory grow with the length of the document, whatever is in it: see [`check_cost`] and [`Found::count`].

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::generic;

/// Duplicate keys that are named; a document of nothing else would make a text many times its size.
const MAX_DUPLICATES: usize = 100;
/// So many values may come out of any document, and so much text: what is more than the document is long came from aliases.
/// go-yaml stops at about the same point (a hundred times what was written, up to 400,000 values).
const ALIASED_VALUES: usize = 400_000;
const ALIASED_TEXT: usize = 3 * 1024 * 1024;
const VALUES_A_BYTE: usize = 25;
/// go-yaml's bound on nesting; documents that make our parser work as hard are refused alike.
const MAX_DEPTH: usize = 10_000;
/// The parser compares each token with the brackets that may still turn out to begin a key: those of the last 1,024 bytes of
/// the line. So many comparisons may come together.
const MAX_COMPARISONS: usize = 100_000_000;
const KEY_LENGTH: usize = 1024;
/// The parser compares each `%TAG` with all before it.
const MAX_TAG_DIRECTIVES: usize = 100;

/// The document, and what a strict reader says about duplicate keys (none when there are none).
///
/// # Errors
/// The parser's text, `yaml: ...`.
pub fn to_json(body: &[u8]) -> Result<(Value, Option<String>), String> {
    let text = std::str::from_utf8(body).map_err(|_| "yaml: invalid leading UTF-8 octet".to_owned())?;
    // Most clients that may send YAML send JSON.
    if text.trim_start().starts_with('{')
        && let Ok((value, duplicates)) = generic::parse(body)
        && duplicates.is_empty()
    {
        return Ok((value, None));
    }
    check_cost(text)?;
    let found = Found::new(text.len());
    let seed = Seed { found: &found, source: text };
    let mut documents = serde_yaml::Deserializer::from_str(text);
    // Only the first document of a stream counts, as upstream.
    let value = match documents.next() {
        Some(document) => seed.deserialize(document).map_err(|e| describe(&e))?,
        None => Value::Null,
    };
    let duplicates = found.duplicates.into_inner();
    if duplicates.is_empty() {
        return Ok((value, None));
    }
    let lines = duplicate_lines(text, &duplicates);
    let mut out = "yaml: unmarshal errors:".to_owned();
    for (key, line) in duplicates.iter().zip(lines) {
        out.push_str(&format!("\n  line {line}: key {} already set in map", coracle_apimachinery::field::quote(key)));
    }
    Ok((value, Some(out)))
}

/// Refuses documents on which the parser would spend more than linear time.
fn check_cost(text: &str) -> Result<(), String> {
    let (mut comparisons, mut tags) = (0, 0);
    for (index, line) in text.split('\n').enumerate() {
        tags += usize::from(line.starts_with("%TAG"));
        if tags > MAX_TAG_DIRECTIVES {
            return Err(format!("yaml: line {}: found more than {MAX_TAG_DIRECTIVES} %TAG directives", index + 1));
        }
        let mut open = VecDeque::new();
        for (at, byte) in line.bytes().enumerate() {
            match byte {
                b'[' | b'{' => open.push_back(at),
                b']' | b'}' | b',' | b':' | b'"' | b'\'' | b'?' | b'&' | b'*' | b'!' => {}
                _ => continue,
            }
            while open.front().is_some_and(|first| first + KEY_LENGTH < at) {
                open.pop_front();
            }
            comparisons += open.len();
        }
        if comparisons > MAX_COMPARISONS {
            return Err(format!("yaml: line {}: exceeded max depth of {MAX_DEPTH}", index + 1));
        }
    }
    Ok(())
}

/// What the walk over a document has met so far.
struct Found {
    duplicates: RefCell<Vec<String>>,
    values: Cell<usize>,
    text: Cell<usize>,
    max_values: usize,
    max_text: usize,
}

impl Found {
    fn new(length: usize) -> Found {
        Found {
            duplicates: RefCell::default(),
            values: Cell::new(0),
            text: Cell::new(0),
            max_values: length.saturating_mul(VALUES_A_BYTE).min(ALIASED_VALUES).max(length + 1),
            max_text: length.max(ALIASED_TEXT),
        }
    }

    /// Counts a value with so much text; refuses it when there are more than the document can hold by itself.
    fn count<E: serde::de::Error>(&self, text: usize) -> Result<(), E> {
        self.values.set(self.values.get() + 1);
        self.text.set(self.text.get() + text);
        if self.values.get() > self.max_values || self.text.get() > self.max_text {
            return Err(E::custom(ALIASING));
        }
        Ok(())
    }
}

/// go-yaml's text for too many values.
const ALIASING: &str = "document contains excessive aliasing";

/// go-yaml's text: it counts lines from 0 when the parser stumbles and from 1 when the scanner does.
fn describe(error: &serde_yaml::Error) -> String {
    const SCANNER: [&str; 4] = ["found ", "mapping values", "could not find", "block sequence entries"];
    let text = error.to_string();
    let what = text.split(" at line ").next().unwrap_or(&text);
    if what.ends_with(ALIASING) || what.starts_with("repetition limit exceeded") {
        return format!("yaml: {ALIASING}");
    }
    let scanner = SCANNER.iter().any(|s| what.starts_with(s));
    match error.location().map(|l| if scanner { l.line() } else { l.line().saturating_sub(1) }) {
        Some(line) if line > 0 => format!("yaml: line {line}: {what}"),
        _ => format!("yaml: {what}"),
    }
}

/// The parser gives no positions inside a document: the lines on which these keys stand for the second time at one depth.
fn duplicate_lines(text: &str, keys: &[String]) -> Vec<usize> {
    /// Where one key stands again, and at which depths it has been seen.
    #[derive(Default)]
    struct Places {
        depths: HashSet<usize>,
        again: VecDeque<usize>,
    }
    let mut places: HashMap<&str, Places> = keys.iter().map(|key| (key.as_str(), Places::default())).collect();
    for (index, line) in text.lines().enumerate() {
        let trimmed = line.trim_start();
        let name = trimmed.split(':').next().unwrap_or_default().trim_matches(['"', '\'', ' ']);
        if let Some(places) = places.get_mut(name)
            && !places.depths.insert(line.len() - trimmed.len())
        {
            places.again.push_back(index + 1);
        }
    }
    keys.iter().map(|key| places.get_mut(key.as_str()).and_then(|p| p.again.pop_front()).unwrap_or(1)).collect()
}

#[derive(Clone, Copy)]
struct Seed<'a> {
    found: &'a Found,
    source: &'a str,
}

impl Seed<'_> {
    /// Whether a scalar has neither quotes nor the tag of a string. The parser does not report that, but lends the scalar from the source.
    fn is_plain(&self, scalar: &str) -> bool {
        let offset = scalar.as_ptr().addr().wrapping_sub(self.source.as_ptr().addr());
        self.source.get(..offset).is_some_and(|before| !before.ends_with(['"', '\'']) && !before.ends_with("!!str "))
    }
}

/// The booleans and integers of YAML 1.1, which upstream reads, that are strings in YAML 1.2: `yes`, `0644`, `1_000`.
fn older_scalar(text: &str) -> Option<Value> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true.into()),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false.into()),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-')) => {
            let digits = text.replace('_', "");
            let radix = if digits.trim_start_matches(['+', '-']).starts_with('0') { 8 } else { 10 };
            i64::from_str_radix(&digits, radix).or_else(|_| digits.parse()).ok().map(Value::from)
        }
        _ => None,
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a YAML value")
    }

    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<Value, E> {
        self.found.count(0)?;
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Value, E> {
        self.found.count(0)?;
        Ok(Value::from(value))
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Value, E> {
        self.found.count(0)?;
        Ok(Value::from(value))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        self.found.count(0)?;
        serde_json::Number::from_f64(value).map(Value::Number).ok_or_else(|| E::custom("not a number that JSON has"))
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<Value, E> {
        self.found.count(value.len())?;
        Ok(Value::String(value.to_owned()))
    }

    fn visit_borrowed_str<E: serde::de::Error>(self, value: &'de str) -> Result<Value, E> {
        let text = self.visit_str::<E>(value)?;
        Ok(older_scalar(value).filter(|_| self.is_plain(value)).unwrap_or(text))
    }

    fn visit_string<E: serde::de::Error>(self, value: String) -> Result<Value, E> {
        self.found.count(value.len())?;
        Ok(Value::String(value))
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<Value, E> {
        self.found.count(0)?;
        Ok(Value::Null)
    }

    fn visit_none<E: serde::de::Error>(self) -> Result<Value, E> {
        self.found.count(0)?;
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        self.found.count(0)?;
        let mut items = Vec::new();
        while let Some(item) = access.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        self.found.count(0)?;
        let mut map = Map::new();
        while let Some(key) = access.next_key_seed(self)? {
            let key = match key {
                Value::String(text) => text,
                Value::Bool(_) | Value::Number(_) => key.to_string(),
                _ => return Err(A::Error::custom("a key must be a scalar")),
            };
            let value = access.next_value_seed(self)?;
            if map.contains_key(&key) {
                let mut duplicates = self.found.duplicates.borrow_mut();
                if duplicates.len() < MAX_DUPLICATES {
                    duplicates.push(key.clone());
                }
            }
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn scalars_without_quotes_are_read_as_yaml_1_1() {
        let (value, _) =
            to_json("é: [yes, Off, 0644, 1_000, 089, 1Gi]\nb: ['yes', \"0644\", !!str no]\nc: |-\n  on\n".as_bytes())
                .unwrap();
        assert_eq!(value, json!({"é": [true, false, 420, 1000, 89, "1Gi"], "b": ["yes", "0644", "no"], "c": "on"}));
    }

    /// What would take minutes, hours or all memory if it cost more than its length.
    #[test]
    fn hostile_documents_are_read_or_refused_in_linear_time() {
        let (value, strict) = to_json("a: 1\n".repeat(200_000).as_bytes()).unwrap();
        assert_eq!(value, json!({ "a": 1 }));
        let strict = strict.unwrap();
        assert!(strict.starts_with("yaml: unmarshal errors:\n  line 2: key \"a\" already set in map\n  line 3: key"));
        assert_eq!(strict.lines().count(), 1 + MAX_DUPLICATES);
        let error = |text: String| to_json(text.as_bytes()).unwrap_err();
        let depth = "yaml: line 1: exceeded max depth of 10000";
        assert_eq!(error("[".repeat(3 << 20)), depth);
        assert_eq!(error("{".repeat(3 << 20)), depth);
        let tags = (0..100_000).map(|n| format!("%TAG !a{n}! tag:x\n")).collect::<String>();
        assert!(error(tags + "--- a").contains("%TAG directives"));
    }

    #[test]
    fn aliases_multiply_only_so_much() {
        let mut laughs = "a0: &a0 [ha, ha, ha, ha, ha, ha, ha, ha, ha]\n".to_owned();
        for n in 1..10 {
            let before = format!("*a{}", n - 1);
            laughs += &format!("a{n}: &a{n} [{}]\n", vec![before; 9].join(", "));
        }
        assert_eq!(to_json(laughs.as_bytes()).unwrap_err(), "yaml: document contains excessive aliasing");
        // Few values, much text.
        let long = format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(1000));
        assert_eq!(to_json(long.as_bytes()).unwrap_err(), "yaml: document contains excessive aliasing");
        let honest = "base: &base { image: i, env: [a, b] }\nfirst: *base\nsecond: *base\n";
        let value = json!({ "image": "i", "env": ["a", "b"] });
        let all = json!({ "base": value, "first": value, "second": value });
        assert_eq!(to_json(honest.as_bytes()).unwrap(), (all, None));
    }

    #[test]
    fn brackets_in_texts_are_no_nesting() {
        let script = format!("script: |\n{}", "  printf '\\033[31m {'\n".repeat(20_000));
        assert!(to_json(script.as_bytes()).is_ok());
    }
}
