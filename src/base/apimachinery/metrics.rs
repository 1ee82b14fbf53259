//! Metrics in Prometheus' text format 0.0.4, under upstream's names.
//!
//! What is counted all the time is a [`Counter`], [`Gauge`] or [`Histogram`] in a `static`, as in upstream's registry; what is read
//! when somebody asks is written to a [`Text`] directly.

mod exponential;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use crate::ordering::Order;
pub use exponential::Exponential;

/// `Content-Type` of the format.
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Where upstream's kubelet serves metrics (TCP).
pub const KUBELET_PORT: u16 = 10250;
/// That of CoreDNS.
pub const DNS_METRICS_PORT: u16 = 9153;
/// The annotation of a Node that serves it.
pub const DNS_METRICS_ANNOTATION: &str = "coracle.io/dns-metrics";
/// Where upstream's controller manager does.
pub const CONTROLLER_MANAGER_PORT: u16 = 10257;
/// Where upstream's scheduler does.
pub const SCHEDULER_PORT: u16 = 10259;
/// The endpoints that have health checks.
pub const HEALTH_ENDPOINTS: [&str; 3] = ["healthz", "livez", "readyz"];
/// Bucket bounds for durations from a millisecond to minutes.
pub const SECONDS: &[f64] = &[0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0];
/// Combinations of labels that one metric counts; further ones are not counted.
const SERIES_MAX: usize = 10_000;

/// An answer to a scrape.
#[derive(Default)]
pub struct Text {
    content: String,
    /// Native buckets, which the text format lacks, by the position of their series' `_count` line.
    native: Option<BTreeMap<usize, Exponential>>,
}

impl Text {
    /// An empty text that also collects the native buckets of histograms.
    #[must_use]
    pub fn with_native_buckets() -> Text {
        Text { content: String::new(), native: Some(BTreeMap::new()) }
    }

    /// Each line. The `_count` of a histogram comes with its native buckets, if they were collected.
    pub fn lines(&self) -> impl Iterator<Item = (&str, Option<&Exponential>)> {
        let mut position = 0;
        self.content.split('\n').map(move |line| {
            let native = self.native.as_ref().and_then(|native| native.get(&position));
            position += line.len() + 1;
            (line, native)
        })
    }

    /// Begins a metric; `kind` is `counter`, `gauge` or `histogram`.
    pub fn metric(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a string does not fail.
        let _ = writeln!(self.content, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// The content of `/metrics/slis`. `run` returns the name and result of each check of an endpoint.
    pub fn health_checks(&mut self, run: &dyn Fn(&str) -> Vec<(String, bool)>) {
        let metric = "kubernetes_healthcheck";
        self.metric(metric, "gauge", "1 if a health check passes.");
        for endpoint in HEALTH_ENDPOINTS {
            for (name, passes) in run(endpoint) {
                self.sample(metric, &[("name", &name), ("type", endpoint)], u64::from(passes));
            }
        }
    }

    /// A whole gauge that has one value.
    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: u64) {
        self.metric(name, "gauge", help);
        self.sample(name, labels, value);
    }

    /// One value of a metric.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl std::fmt::Display) {
        self.line(name, labels, value);
        self.content.push('\n');
    }

    /// One value that was measured at this time.
    pub fn sample_at(&mut self, name: &str, labels: &[(&str, &str)], value: impl std::fmt::Display, at: SystemTime) {
        self.line(name, labels, value);
        let millis = at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis());
        let _ = writeln!(self.content, " {millis}");
    }

    fn line(&mut self, name: &str, labels: &[(&str, &str)], value: impl std::fmt::Display) {
        self.content.push_str(name);
        for (index, (key, value)) in labels.iter().enumerate() {
            let _ = write!(self.content, "{}{key}=\"", if index == 0 { '{' } else { ',' });
            for c in value.chars() {
                match c {
                    '\\' => self.content.push_str("\\\\"),
                    '"' => self.content.push_str("\\\""),
                    '\n' => self.content.push_str("\\n"),
                    c => self.content.push(c),
                }
            }
            self.content.push('"');
        }
        let _ = write!(self.content, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    /// The whole text.
    #[must_use]
    pub fn finish(self) -> String {
        self.content
    }

    /// Adds text in the same format.
    pub fn append(&mut self, text: &str) {
        self.content.push_str(text);
    }
}

/// FNV-1a, which takes a third of the time of the standard hasher. A byte that is not UTF-8 ends each label.
fn key(labels: &[&str]) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    labels.iter().fold(0xcbf2_9ce4_8422_2325, |hash, label| add(label.bytes().fold(hash, add), 0xff))
}

/// Values by the values of their labels.
struct Series<T> {
    by_labels: Mutex<BTreeMap<u64, (Vec<String>, T)>>,
}

impl<T: Default> Series<T> {
    fn change(&self, labels: &[&str], change: impl FnOnce(&mut T)) {
        let key = key(labels);
        let mut all = self.by_labels.lock();
        if let Some((_, value)) = all.get_mut(&key) {
            return change(value);
        }
        if all.len() < SERIES_MAX {
            let labels = labels.iter().map(|label| (*label).to_owned()).collect();
            change(&mut all.entry(key).or_insert((labels, T::default())).1);
        }
    }

    fn forget(&self, labels: &[&str]) {
        self.by_labels.lock().remove(&key(labels));
    }

    fn each(&self, names: &[&'static str], mut write: impl FnMut(&[(&str, &str)], &T)) {
        let all = self.by_labels.lock();
        let mut sorted: Vec<&(Vec<String>, T)> = all.values().collect();
        sorted.order_by(|a, b| a.0.cmp(&b.0));
        for (values, value) in sorted {
            let labels: Vec<(&str, &str)> = names.iter().copied().zip(values.iter().map(String::as_str)).collect();
            write(&labels, value);
        }
    }
}

impl<T> Default for Series<T> {
    fn default() -> Series<T> {
        Series { by_labels: Mutex::default() }
    }
}

/// What a metric is called.
#[derive(Clone, Copy)]
struct Name {
    name: &'static str,
    help: &'static str,
    labels: &'static [&'static str],
}

macro_rules! constructor {
    ($type:ident, $kind:literal) => {
        impl $type {
            /// A metric with these labels.
            #[must_use]
            pub const fn new(name: &'static str, help: &'static str, labels: &'static [&'static str]) -> $type {
                $type { name: Name { name, help, labels }, series: LazyLock::new(Series::default) }
            }

            /// Writes all values.
            pub fn write(&self, text: &mut Text) {
                text.metric(self.name.name, $kind, self.name.help);
                self.series.each(self.name.labels, |labels, value| text.sample(self.name.name, labels, value));
            }
        }
    };
}

/// A number that only grows.
pub struct Counter {
    name: Name,
    series: LazyLock<Series<u64>>,
}

constructor!(Counter, "counter");

impl Counter {
    /// Counts one more.
    pub fn add(&self, labels: &[&str]) {
        self.series.change(labels, |value| *value += 1);
    }

    /// What has these labels is gone for good.
    pub fn forget(&self, labels: &[&str]) {
        self.series.forget(labels);
    }
}

/// A number that goes up and down.
pub struct Gauge {
    name: Name,
    series: LazyLock<Series<i64>>,
}

constructor!(Gauge, "gauge");

impl Gauge {
    /// Adds to the number, or takes away.
    pub fn add(&self, labels: &[&str], more: i64) {
        self.series.change(labels, |value| *value += more);
    }

    /// Sets the number.
    pub fn set(&self, labels: &[&str], to: i64) {
        self.series.change(labels, |value| *value = to);
    }
}

#[derive(Default)]
struct Buckets {
    /// One a bound, and one for what is above all.
    counts: Vec<u64>,
    sum: f64,
    native: Exponential,
}

/// How long something takes.
pub struct Histogram {
    name: Name,
    /// Seconds, ascending.
    bounds: &'static [f64],
    series: LazyLock<Series<Buckets>>,
}

impl Histogram {
    /// A histogram with these labels and upper bounds of its buckets.
    #[must_use]
    pub const fn new(
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
        bounds: &'static [f64],
    ) -> Histogram {
        Histogram { name: Name { name, help, labels }, bounds, series: LazyLock::new(Series::default) }
    }

    /// Counts something that took so long.
    pub fn observe(&self, labels: &[&str], took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = self.bounds.iter().position(|bound| seconds <= *bound).unwrap_or(self.bounds.len());
        self.series.change(labels, |value| {
            value.counts.resize(self.bounds.len() + 1, 0);
            value.counts[bucket] += 1;
            value.sum += seconds;
            value.native.observe(seconds);
        });
    }

    /// Writes all buckets.
    pub fn write(&self, text: &mut Text) {
        self.write_as(text, self.name.name, self.name.help);
    }

    /// Writes all buckets under another name.
    pub fn write_as(&self, text: &mut Text, name: &str, help: &str) {
        text.metric(name, "histogram", help);
        let (buckets, sum, count) = (format!("{name}_bucket"), format!("{name}_sum"), format!("{name}_count"));
        self.series.each(self.name.labels, |labels, value| {
            let mut total = 0;
            let bounds = self.bounds.iter().map(ToString::to_string).chain(["+Inf".to_owned()]);
            for (bound, more) in bounds.zip(&value.counts) {
                total += more;
                let labels: Vec<(&str, &str)> = labels.iter().copied().chain([("le", bound.as_str())]).collect();
                text.sample(&buckets, &labels, total);
            }
            text.sample(&sum, labels, value.sum);
            if let Some(native) = &mut text.native {
                native.insert(text.content.len(), value.native.clone());
            }
            text.sample(&count, labels, total);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_prometheus() {
        static REQUESTS: Counter = Counter::new("requests_total", "Requests", &["verb", "code"]);
        static TIMES: Histogram = Histogram::new("seconds", "Times", &["verb"], &[0.1, 1.0]);
        REQUESTS.add(&["get", "200"]);
        REQUESTS.add(&["get", "200"]);
        REQUESTS.add(&["\"a\\b\n", "1"]);
        for millis in [50, 500, 5000] {
            TIMES.observe(&["get"], Duration::from_millis(millis));
        }
        let mut text = Text::default();
        REQUESTS.write(&mut text);
        TIMES.write(&mut text);
        assert_eq!(
            text.finish(),
            "# HELP requests_total Requests\n# TYPE requests_total counter\n\
             requests_total{verb=\"\\\"a\\\\b\\n\",code=\"1\"} 1\nrequests_total{verb=\"get\",code=\"200\"} 2\n\
             # HELP seconds Times\n# TYPE seconds histogram\n\
             seconds_bucket{verb=\"get\",le=\"0.1\"} 1\nseconds_bucket{verb=\"get\",le=\"1\"} 2\n\
             seconds_bucket{verb=\"get\",le=\"+Inf\"} 3\nseconds_sum{verb=\"get\"} 5.55\nseconds_count{verb=\"get\"} 3\n"
        );
    }
}
