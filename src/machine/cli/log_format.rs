//! An entry of the log as one line of text or of JSON.

use std::fmt::{self, Write};

use coracle_apimachinery::printable;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

use super::terminal::LogFields;
use crate::configuration::flags::log::LogFormat;

/// Bytes of a message or a field in JSON, before escaping. journald splits lines at 48 KiB.
const MAX_TEXT: usize = 16 * 1024;

/// The fields of an event or a span.
#[derive(Default)]
struct JsonFields {
    message: String,
    /// `,"NAME":VALUE` for each other field, so that those which a span records later can be appended.
    members: String,
}

impl JsonFields {
    fn of(fields: impl RecordFields) -> Self {
        let mut all = Self::default();
        fields.record(&mut all);
        all
    }

    fn add(&mut self, field: &Field, value: &Value) {
        let _ = write!(self.members, ",{}:{value}", Value::from(field.name()));
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" { value.clone_into(&mut self.message) } else { self.add(field, &bounded(value)) }
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, &value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, &value.into());
    }
}

impl<'writer> FormatFields<'writer> for LogFormat {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        match self {
            Self::Text => LogFields.format_fields(writer, fields),
            Self::Json => writer.write_str(&JsonFields::of(fields).members),
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, LogFormat> for LogFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, Self>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if *self == Self::Text {
            return tracing_subscriber::fmt::format().format_event(context, writer, event);
        }
        let mut spans = Vec::new();
        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            let members = extensions.get::<FormattedFields<Self>>().map_or("", |formatted| formatted.fields.as_str());
            spans.push(format!(r#"{{"name":{},"fields":{}}}"#, Value::from(span.name()), object(members)));
        }
        let metadata = event.metadata();
        writer.write_str(&json_line(*metadata.level(), metadata.target(), &JsonFields::of(event), &spans))
    }
}

/// The line of JSON for a message that does not pass through `tracing`.
pub(super) fn json_message(level: Level, message: &str) -> String {
    json_line(level, "coracle", &JsonFields { message: message.to_owned(), members: String::new() }, &[])
}

fn json_line(level: Level, target: &str, fields: &JsonFields, spans: &[String]) -> String {
    let (time, level) = (jiff::Timestamp::now(), level.as_str().to_ascii_lowercase());
    let (target, message) = (Value::from(target), bounded(&fields.message));
    let mut line = format!(r#"{{"time":"{time:.6}","level":"{level}","target":{target},"message":{message}"#);
    if !fields.members.is_empty() {
        let _ = write!(line, r#","fields":{}"#, object(&fields.members));
    }
    if !spans.is_empty() {
        let _ = write!(line, r#","spans":[{}]"#, spans.join(","));
    }
    printable::json(line) + "}\n"
}

fn object(members: &str) -> String {
    format!("{{{}}}", members.trim_start_matches([',', ' ']))
}

fn bounded(text: &str) -> Value {
    if text.len() <= MAX_TEXT {
        return text.into();
    }
    format!("{}...", &text[..text.floor_char_boundary(MAX_TEXT)]).into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FORGED: &str = "a\x1b[2J\"}\n{\u{202e}";

    fn written(format: LogFormat) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false);
        tracing::subscriber::with_default(log.fmt_fields(format).event_format(format).finish(), || {
            let span = tracing::warn_span!("pod", name = %FORGED, attempt = tracing::field::Empty).entered();
            span.record("attempt", 2);
            tracing::warn!(target: "test", level = "own", count = 3, is_last = true, "failed: {FORGED}");
            drop(span);
            tracing::info!("{}", "é".repeat(MAX_TEXT));
        });
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn each_entry_is_one_object_with_typed_fields() {
        let text = written(LogFormat::Json);
        assert!(!text.lines().any(|line| line.contains(printable::is_unsafe)), "{text:?}");
        let entries: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let [entry, long] = &entries[..] else { panic!("{text}") };
        let time: jiff::Timestamp = entry["time"].as_str().unwrap().parse().unwrap();
        let expected = json!({
            "time": format!("{time:.6}"), "level": "warn", "target": "test", "message": format!("failed: {FORGED}"),
            "fields": {"level": "own", "count": 3, "is_last": true},
            "spans": [{"name": "pod", "fields": {"name": FORGED, "attempt": 2}}],
        });
        assert_eq!(*entry, expected);
        assert_eq!(long["message"].as_str().unwrap().len(), MAX_TEXT + 3);
    }

    #[test]
    fn text_has_one_line_for_each_entry() {
        let text = written(LogFormat::Text);
        assert_eq!(text.lines().count(), 2);
        assert!(text.contains(" WARN pod{name=a") && text.contains("level=\"own\" count=3 is_last=true\n"), "{text}");
    }
}
