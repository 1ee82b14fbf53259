//! What admission webhooks, conversion webhooks and aggregated API servers answer.

use coracle_admission::webhooks::review::Verdict;
use coracle_apimachinery::status::Status;
use coracle_apiserver::aggregation::documents;
use coracle_apiserver::definitions::conversion;
use coracle_apiserver::discovery;
use coracle_apiserver::openapi::gnostic;
use serde_json::{Value, json};

use super::{Target, shape};
use crate::budget::Budget;

/// The input is an AdmissionReview and a ConversionReview, each in both versions.
fn webhook(bytes: &[u8]) {
    for version in ["v1", "v1beta1"] {
        if let Ok(Verdict { status: Some(status), .. }) = Verdict::read(version, "u", true, bytes) {
            Status::from_value(&status).to_value();
        }
        let mut object = json!({ "apiVersion": "a.b/v1", "kind": "K", "metadata": { "name": "n" } });
        let review = format!("apiextensions.k8s.io/{version}");
        let _ = conversion::read_answer(&review, "u", bytes, "a.b/v2", &mut [&mut object]);
    }
}

pub const WEBHOOK: Target = Target {
    name: "webhook",
    run: webhook,
    budget: Budget { heap: (1 << 20, 1024), time: (500_000, 500) },
    words: &[r#""response":"#, r#""metadata":"#, r#""annotations":{},"#, r#""code":99999,"#, "null", "[]"],
    shapes: &[
        shape(r#"{"response":{"warnings":["#, r#""w","#, r#""w"]}}"#),
        shape(r#"{"response":{"status":{"details":{"causes":["#, "{},", "{}]}}}}"),
    ],
};

/// The input is a list of resources and an OpenAPI v2 document.
fn aggregated(bytes: &[u8]) {
    let Ok(document) = serde_json::from_slice::<Value>(bytes) else { return };
    discovery::aggregate(&document, "a.b", "v1");
    let part = documents::part(document, "/apis/a.b/v1/");
    let entries = |key: &str| part[key].as_object().cloned().into_iter().flatten();
    gnostic::document(&json!({}), entries("paths"), entries("definitions"));
}

pub const AGGREGATED: Target = Target {
    name: "aggregated",
    run: aggregated,
    budget: Budget { heap: (16 << 20, 2048), time: (1_000_000, 500) },
    words: &[r##"{"$ref":"#/parameters/p"},"##, r##""$ref":"#/definitions/K","##, r#""items":"#, "null", "[]"],
    shapes: &[
        shape(r#"{"resources":["#, r#"{"name":"r#/s"},"#, "{}]}"),
        shape(r#"{"paths":{"#, r#""/apis/a.b/v1/r#":{"get":{}},"#, r#""/":{}}}"#),
    ],
};
