//! Traefik's access log and metrics.

use std::sync::Arc;

use coracle_routes::cluster::telemetry::RouteLabel;
use coracle_routes::table::Route;
use coracle_routes::{Kind, Objects, cluster};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::support::*;

/// The log after one request without a route and one with it, and the metrics.
async fn observe(format: &str) -> (String, String) {
    let headers = json!({"names": {"User-Agent": "keep", "Cookie": "redact"}});
    let fields = json!({"general": {"names": {"StartUTC": "drop"}}, "headers": headers});
    let access = json!({"enabled": true, "format": format, "filters": {"statuscodes": "200-299"}, "fields": fields});
    let mut objects = Objects::default();
    objects.insert(Kind::Settings, Arc::new(cluster::of_new_cluster(&json!({"logs": {"access": access}}))));
    let (settings, stage) = (objects.cluster(), Stage::new(route(vec![])).await);
    let label = Some(Arc::new(RouteLabel { router: "r".into(), service: "s".into(), is_shared: true }));
    stage.rules(vec![rule("/a", Route { label, ..route(vec![]) })]);
    let (log, mut entry) = (Arc::new(Mutex::new(String::new())), settings.entry_point(PORT).unwrap().clone());
    let sink = log.clone();
    stage.proxy.set_traefik_log(Some(Arc::new(move |line: &str| sink.lock().push_str(line))));
    stage.proxy.set_telemetry(Some(&settings.prometheus), &settings.access_log);
    stage.proxy.set_entry_points(vec![(entry.clone(), None)]);
    stage.send("ODD /metrics", "\r\n").await;
    stage
        .send("PUT /a?b", "User-Agent: a\"b\r\nCookie: secret\r\nAuthorization: secret\r\nContent-Length: 2\r\n\r\nhi")
        .await;
    eventually(|| !log.lock().is_empty()).await;
    entry.name = "metrics".to_owned();
    stage.proxy.set_entry_points(vec![(entry, None)]);
    check(&stage.get("/a").await, 404, &[]);
    let metrics = stage.get("/metrics").await;
    (log.lock().clone(), metrics)
}

#[tokio::test]
async fn the_common_format_and_the_series_are_traefiks() {
    let (line, metrics) = observe("common").await;
    for part in ["127.0.0.1 - - [", r#" +0000] "PUT /a?b HTTP/1.1" 200 "#, r#" "-" "a\"b" 2 "r" "http://127.0.0.1:"#] {
        assert!(line.contains(part), "{line}");
    }
    for series in [
        r#"traefik_entrypoint_requests_total{code="404",method="EXTENSION_METHOD",protocol="http",entrypoint="web"} 1"#,
        r#"traefik_service_requests_bytes_total{code="200",method="PUT",protocol="http",service="s"} 2"#,
    ] {
        assert!(metrics.lines().any(|line| line == series), "{metrics}");
    }
    assert!(!metrics.contains("router="), "{metrics}");
}

#[tokio::test]
async fn json_has_only_the_chosen_requests_fields_and_headers() {
    let (line, _) = observe("json").await;
    let entry: Value = serde_json::from_str(&line).unwrap();
    let expected = json!({"RequestHost": "shop.test", "OriginStatus": 200, "ServiceName": "s", "StartUTC": null,
        "request_User-Agent": "a\"b", "request_Cookie": "REDACTED", "entryPointName": "web"});
    expected.as_object().unwrap().iter().for_each(|(name, value)| assert_eq!(&entry[name], value, "{line}"));
    assert!(!line.contains("secret"), "{line}");
}
