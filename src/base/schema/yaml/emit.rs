//! A value to the emitter's events, in the styles that kubectl chooses.

use libyaml_safer::{Emitter, Encoding, Error, Event, MappingStyle, ScalarStyle, SequenceStyle};
use serde_json::Value;

use super::scalar;

/// Bytes of indentation, which grows with lines times depth. Beyond it the document is [compact](Writer::is_compact).
const INDENTATION_MAX: usize = 16 * 1024 * 1024;
/// The column after which a line is folded at a space; go-yaml's.
const WIDTH: i32 = 80;

struct Writer<'a> {
    emitter: Emitter<'a>,
    /// Everything below the root is in flow style, and no line is folded.
    is_compact: bool,
}

/// The document of a value. It has no markers and its root is in block style, so the documents of lists that are not empty can
/// be concatenated to one list, and those of mappings to one mapping.
pub fn to_string(value: &Value) -> String {
    let mut out = Vec::new();
    let mut emitter = Emitter::new();
    emitter.set_output(&mut out);
    let written = Writer { emitter, is_compact: indentation(value, 0) > INDENTATION_MAX }.document(value);
    // The emitter fails only on I/O and on events out of order, and neither occurs here. JSON is YAML too.
    written.ok().and_then(|()| String::from_utf8(out).ok()).unwrap_or_else(|| format!("{value}\n"))
}

impl Writer<'_> {
    fn document(mut self, value: &Value) -> Result<(), Error> {
        self.emitter.set_unicode(true);
        self.emitter.set_width(if self.is_compact { -1 } else { WIDTH });
        self.emitter.emit(Event::stream_start(Encoding::Utf8))?;
        self.emitter.emit(Event::document_start(None, &[], true))?;
        self.node(value, false)?;
        // This flushes. The end of the stream would add `...` after a block scalar that ends in an empty line.
        self.emitter.emit(Event::document_end(true))
    }

    fn node(&mut self, value: &Value, is_flow: bool) -> Result<(), Error> {
        match value {
            Value::Object(entries) => {
                let style = if is_flow { MappingStyle::Flow } else { MappingStyle::Block };
                self.emitter.emit(Event::mapping_start(None, None, true, style))?;
                for (key, value) in entries {
                    self.string(key)?;
                    self.node(value, self.is_compact)?;
                }
                self.emitter.emit(Event::mapping_end())
            }
            Value::Array(items) => {
                let style = if is_flow { SequenceStyle::Flow } else { SequenceStyle::Block };
                self.emitter.emit(Event::sequence_start(None, None, true, style))?;
                for item in items {
                    self.node(item, self.is_compact)?;
                }
                self.emitter.emit(Event::sequence_end())
            }
            Value::String(text) => self.string(text),
            Value::Null | Value::Bool(_) | Value::Number(_) => self.scalar(&value.to_string(), ScalarStyle::Plain),
        }
    }

    /// The emitter adds the quotes and escapes that the syntax requires, but does not know what a plain scalar means.
    fn string(&mut self, text: &str) -> Result<(), Error> {
        // These are line breaks in YAML 1.1 but not in 1.2, so readers agree only on their escapes.
        let has_separator = text.contains(['\u{2028}', '\u{2029}']);
        let style = match text.contains('\n') {
            _ if self.is_compact || has_separator => ScalarStyle::DoubleQuoted,
            true => ScalarStyle::Literal,
            false if scalar::is_ambiguous(text) => ScalarStyle::DoubleQuoted,
            false => ScalarStyle::Plain,
        };
        self.scalar(text, style)
    }

    fn scalar(&mut self, text: &str, style: ScalarStyle) -> Result<(), Error> {
        self.emitter.emit(Event::scalar(None, None, text, true, true, style))
    }
}

/// An upper bound of the bytes that indent the lines of a value in block style.
fn indentation(value: &Value, depth: usize) -> usize {
    let lines = |count: usize| count.saturating_mul(2 * (depth + 1));
    let breaks = |text: &str| text.bytes().filter(|byte| matches!(byte, b' ' | b'\n')).count();
    // A block scalar begins on a line of its own.
    let continued = |text: &str| breaks(text) + usize::from(text.contains('\n'));
    let member = |own_lines: usize, value| lines(own_lines).saturating_add(indentation(value, depth + 1));
    match value {
        // The colon after a long key has a line of its own.
        Value::Object(map) => {
            map.iter().map(|(key, value)| member(2 + continued(key), value)).fold(0, usize::saturating_add)
        }
        Value::Array(list) => list.iter().map(|item| member(1, item)).fold(0, usize::saturating_add),
        Value::String(text) => lines(continued(text)),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}
