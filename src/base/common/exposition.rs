//! The formats of a response to a scrape. Components write text; Prometheus' protobuf, which alone has native histograms, is made from it.

mod messages;
#[cfg(test)]
mod tests;

use coracle_apimachinery::metrics::{Exponential, MEDIA_TYPE, Text};
use http::{HeaderMap, header};
use prost::Message;

use messages::{Bucket, Family, Histogram, Kind, Label, Metric, Span, Value};

const PROTOBUF: &str = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

/// In both formats, two responses can be concatenated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    Protobuf,
}

impl Format {
    /// The format that a request prefers. Without a known one in `Accept` it is text, as in upstream.
    #[must_use]
    pub fn accepted(headers: &HeaderMap) -> Format {
        let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut best = (0.0_f32, Format::Text);
        for range in accept.split(',') {
            let parts = || range.split(';').map(str::trim);
            let format = if PROTOBUF.split("; ").all(|needed| parts().any(|part| part == needed)) {
                Format::Protobuf
            } else if parts().next() == Some("text/plain") {
                Format::Text
            } else {
                continue;
            };
            let quality = parts().find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
            if quality > best.0 {
                best = (quality, format);
            }
        }
        best.1
    }

    /// Its `Content-Type`.
    #[must_use]
    pub fn media_type(self) -> &'static str {
        match self {
            Format::Text => MEDIA_TYPE,
            Format::Protobuf => PROTOBUF,
        }
    }

    /// An empty text that keeps what this format needs.
    #[must_use]
    pub fn text(self) -> Text {
        match self {
            Format::Text => Text::default(),
            Format::Protobuf => Text::with_native_buckets(),
        }
    }

    /// The body of the response.
    #[must_use]
    pub fn encode(self, text: Text) -> Vec<u8> {
        match self {
            Format::Text => text.finish().into_bytes(),
            Format::Protobuf => protobuf(&text),
        }
    }
}

/// Leaves out lines that are no samples, which only the ingress proxy's process could supply.
fn protobuf(text: &Text) -> Vec<u8> {
    let (mut body, mut family) = (Vec::new(), Family::default());
    for (line, native) in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            switch_family(&mut family, name, &mut body);
            help.clone_into(&mut family.help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            switch_family(&mut family, name, &mut body);
            family.set_kind(match kind {
                "counter" => Kind::Counter,
                "gauge" => Kind::Gauge,
                "histogram" => Kind::Histogram,
                _ => Kind::Untyped,
            });
        } else if let Some(sample) = Sample::parse(line) {
            match sample.name.strip_prefix(&family.name).filter(|_| family.kind() == Kind::Histogram) {
                Some(part @ ("_bucket" | "_sum" | "_count")) => add_to_histogram(&mut family, part, sample, native),
                _ => {
                    switch_family(&mut family, sample.name, &mut body);
                    add_value(&mut family, sample);
                }
            }
        }
    }
    switch_family(&mut family, "", &mut body);
    body
}

/// Unless the family has this name, writes it and begins the next one.
fn switch_family(family: &mut Family, name: &str, body: &mut Vec<u8>) {
    if family.name != name {
        let next = Family { name: name.to_owned(), kind: Some(Kind::Untyped.into()), ..Family::default() };
        let complete = std::mem::replace(family, next);
        if !complete.metrics.is_empty() {
            body.extend(complete.encode_length_delimited_to_vec());
        }
    }
}

fn add_value(family: &mut Family, sample: Sample<'_>) {
    let mut metric = Metric { labels: sample.labels, timestamp_ms: sample.timestamp_ms, ..Metric::default() };
    let field = match family.kind() {
        Kind::Counter => &mut metric.counter,
        Kind::Gauge => &mut metric.gauge,
        Kind::Untyped => &mut metric.untyped,
        Kind::Histogram => return,
    };
    *field = Some(Value { value: sample.value });
    family.metrics.push(metric);
}

/// The lines of one series are adjacent.
fn add_to_histogram(family: &mut Family, part: &str, sample: Sample<'_>, native: Option<&Exponential>) {
    let mut labels = sample.labels;
    let bound = labels.iter().position(|label| label.name == "le").map(|at| labels.remove(at).value);
    if family.metrics.last().is_none_or(|last| last.labels != labels) {
        family.metrics.push(Metric { labels, ..Metric::default() });
    }
    let Some(metric) = family.metrics.last_mut() else { return };
    let histogram = metric.histogram.get_or_insert_default();
    let count = sample.value as u64;
    match part {
        "_sum" => histogram.sum = sample.value,
        "_count" => histogram.count = count,
        _ => {
            // The format derives the last bucket from the count.
            let bound = bound.and_then(|bound| bound.parse::<f64>().ok()).filter(|bound| bound.is_finite());
            histogram.buckets.extend(bound.map(|upper_bound| Bucket { cumulative_count: count, upper_bound }));
        }
    }
    if let Some(native) = native {
        add_native_buckets(histogram, native);
    }
}

/// A span is a run of adjacent buckets, and starts after a gap. Each count is the difference from the previous one.
fn add_native_buckets(histogram: &mut Histogram, native: &Exponential) {
    histogram.schema = Some(native.schema);
    histogram.zero_count = Some(native.zeros);
    // A positive threshold marks the histogram as native even when it has no span. This one is upstream's.
    histogram.zero_threshold = Some(2_f64.powi(-128));
    let (mut next_index, mut previous_count) = (0, 0);
    for &(index, count) in &native.buckets {
        match histogram.spans.last_mut() {
            Some(span) if index == next_index => span.length += 1,
            _ => histogram.spans.push(Span { offset: index - next_index, length: 1 }),
        }
        histogram.deltas.push(count.wrapping_sub(previous_count).cast_signed());
        (next_index, previous_count) = (index + 1, count);
    }
}

/// One line of the text format.
struct Sample<'a> {
    name: &'a str,
    labels: Vec<Label>,
    value: f64,
    timestamp_ms: Option<i64>,
}

impl Sample<'_> {
    fn parse(line: &str) -> Option<Sample<'_>> {
        let (name, mut rest) = line.split_at(line.find(['{', ' '])?);
        if name.is_empty() || name.starts_with('#') {
            return None;
        }
        let mut labels = Vec::new();
        if let Some(mut list) = rest.strip_prefix('{') {
            while !list.starts_with('}') {
                let (name, quoted) = list.split_once("=\"")?;
                let (value, after) = unquote(quoted)?;
                labels.push(Label { name: name.to_owned(), value });
                list = after.strip_prefix(',').unwrap_or(after);
            }
            rest = &list[1..];
        }
        let mut numbers = rest.split_whitespace();
        let value = numbers.next()?.parse().ok()?;
        Some(Sample { name, labels, value, timestamp_ms: numbers.next().map(str::parse).transpose().ok()? })
    }
}

/// The value up to the closing quote, and what follows that.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.chars());
    loop {
        value.push(match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => chars.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
            other => other,
        });
    }
}
