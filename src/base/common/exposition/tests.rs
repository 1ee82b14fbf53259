use std::time::Duration;

use coracle_apimachinery::metrics;

use super::*;

fn families(text: Text) -> Vec<Family> {
    let body = Format::Protobuf.encode(text);
    let mut rest = body.as_slice();
    std::iter::from_fn(|| (!rest.is_empty()).then(|| Family::decode_length_delimited(&mut rest).unwrap())).collect()
}

fn label(name: &str, value: &str) -> Label {
    Label { name: name.to_owned(), value: value.to_owned() }
}

#[test]
fn protobuf_is_served_only_to_a_scraper_that_prefers_it() {
    let protobuf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited";
    for (accept, expected) in [
        (protobuf.to_owned(), Format::Protobuf),
        (PROTOBUF.to_owned(), Format::Protobuf),
        (format!("application/openmetrics-text;q=0.9,text/plain;q=0.3,{protobuf};q=0.6,*/*"), Format::Protobuf),
        (format!("{protobuf};q=0.2,text/plain;version=0.0.4;q=0.3"), Format::Text),
        (format!("text/plain, {protobuf}"), Format::Text),
        (format!("{protobuf};q=0"), Format::Text),
        (protobuf.replace("delimited", "text"), Format::Text),
        ("application/vnd.kubernetes.protobuf, */*".to_owned(), Format::Text),
    ] {
        let headers = HeaderMap::from_iter([(header::ACCEPT, accept.parse().unwrap())]);
        assert_eq!(Format::accepted(&headers), expected, "{accept}");
    }
    assert_eq!(Format::accepted(&HeaderMap::new()), Format::Text);
}

#[test]
fn a_histogram_has_classic_and_native_buckets() {
    static TIMES: metrics::Histogram = metrics::Histogram::new("seconds", "Times", &["verb"], &[0.5, 1.0]);
    for millis in [0, 250, 1000, 1000, 1000, 1050, 2000] {
        TIMES.observe(&["get"], Duration::from_millis(millis));
    }
    TIMES.observe(&["list"], Duration::from_secs(4));
    let mut text = Format::Protobuf.text();
    text.append("# TYPE relayed histogram\nrelayed_bucket{le=\"+Inf\"} 2\nrelayed_sum 3\nrelayed_count 2\n");
    TIMES.write(&mut text);
    let [relayed, own] = &families(text)[..] else { panic!("expected two families") };
    assert_eq!(relayed.metrics[0].histogram, Some(Histogram { count: 2, sum: 3.0, ..Histogram::default() }));
    assert_eq!((own.name.as_str(), own.help.as_str(), own.kind()), ("seconds", "Times", Kind::Histogram));
    let [get, list] = &own.metrics[..] else { panic!("expected two series: {own:?}") };
    let expected = Histogram {
        count: 7,
        sum: 6.3,
        buckets: vec![
            Bucket { cumulative_count: 2, upper_bound: 0.5 },
            Bucket { cumulative_count: 5, upper_bound: 1.0 },
        ],
        schema: Some(3),
        zero_threshold: Some(2_f64.powi(-128)),
        zero_count: Some(1),
        spans: vec![Span { offset: -16, length: 1 }, Span { offset: 15, length: 2 }, Span { offset: 6, length: 1 }],
        deltas: vec![1, 2, -2, 0],
    };
    assert_eq!((&get.labels[..], get.histogram.as_ref()), (&[label("verb", "get")][..], Some(&expected)));
    assert_eq!(list.histogram.as_ref().unwrap().spans, [Span { offset: 16, length: 1 }]);
}

#[test]
fn other_samples_keep_their_kinds_labels_and_times() {
    let awkward = "\"a\\n\n,b=\"} 1";
    let mut text = Format::Protobuf.text();
    text.metric("empty", "counter", "Has no sample");
    text.metric("calls_total", "counter", "Calls");
    text.sample("calls_total", &[("path", awkward), ("code", "")], 0);
    text.gauge("level", "Level", &[], 7);
    text.append("# 1\nbroken{a=\"b} 1\nbroken{\nbroken one\n\nbare +Inf 1500\n");
    let [calls, level, bare] = &families(text)[..] else { panic!("expected three families") };
    let value = |value| Some(Value { value });
    assert_eq!([calls.kind(), level.kind(), bare.kind()], [Kind::Counter, Kind::Gauge, Kind::Untyped]);
    let labels = vec![label("path", awkward), label("code", "")];
    assert_eq!(calls.metrics, [Metric { labels, counter: value(0.0), ..Metric::default() }]);
    assert_eq!(level.metrics, [Metric { gauge: value(7.0), ..Metric::default() }]);
    assert_eq!(bare.metrics, [Metric { untyped: value(f64::INFINITY), timestamp_ms: Some(1500), ..Metric::default() }]);
}
