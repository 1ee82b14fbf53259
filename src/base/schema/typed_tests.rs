use super::*;
use crate::builtin;
use serde_json::json;

fn read(kind: (&str, &str, &str), body: Value) -> (Value, Findings) {
    let schema = builtin();
    let id = schema.by_gvk(kind.0, kind.1, kind.2).unwrap();
    decode(schema, id, true, body).unwrap()
}

#[test]
fn a_minimal_deployment_takes_go_form() {
    let body = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": {}},
        "spec": {"replicas": 0, "paused": false, "template": {"spec": {"containers": [{"name": "a", "image": "b"}]}}}});
    let (value, findings) = read(("apps", "v1", "Deployment"), body);
    assert!(findings.error.is_none() && findings.strict.is_empty());
    assert_eq!(
        value,
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"replicas": 0, "selector": null, "strategy": {},
                "template": {"metadata": {}, "spec": {"containers": [{"name": "a", "image": "b", "resources": {}}]}}},
            "status": {}})
    );
}

#[test]
fn wrong_types_get_gos_texts() {
    let spec = |spec: Value| json!({"spec": spec});
    for (kind, body, text) in [
        (
            ("apps", "v1", "Deployment"),
            spec(json!({"replicas": "3"})),
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32",
        ),
        (
            ("", "v1", "Pod"),
            spec(json!({"containers": {"name": "x"}})),
            "json: cannot unmarshal object into Go struct field PodSpec.spec.containers of type []v1.Container",
        ),
        (
            ("", "v1", "ConfigMap"),
            json!({"data": {"a": 1}}),
            "json: cannot unmarshal number into Go struct field ConfigMap.data of type string",
        ),
        (("", "v1", "Pod"), json!([]), "json: cannot unmarshal array into Go value of type v1.Pod"),
        (
            ("", "v1", "Pod"),
            spec(json!({"restartPolicy": 1})),
            "json: cannot unmarshal number into Go struct field PodSpec.spec.restartPolicy of type v1.RestartPolicy",
        ),
        (
            ("", "v1", "Service"),
            spec(json!({"ports": [{"port": 80, "targetPort": true}]})),
            "json: cannot unmarshal bool into Go struct field ServicePort.spec.ports.targetPort of type int32",
        ),
        (
            ("", "v1", "Pod"),
            spec(json!({"volumes": [{"name": "v", "emptyDir": 1}]})),
            "json: cannot unmarshal number into Go struct field Volume.spec.volumes.VolumeSource.emptyDir of type v1.EmptyDirVolumeSource",
        ),
        (
            ("", "v1", "Pod"),
            spec(json!({"containers": [{"resources": {"limits": {"cpu": "1x"}}}]})),
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
        ),
        (
            ("resource.k8s.io", "v1", "ResourceSlice"),
            spec(json!({"devices": [{"capacity": 1}]})),
            "json: cannot unmarshal number into Go struct field Device.spec.devices.capacity of type map[v1.QualifiedName]v1.DeviceCapacity",
        ),
        (
            ("certificates.k8s.io", "v1", "PodCertificateRequest"),
            spec(json!({"nodeName": 1})),
            "json: cannot unmarshal number into Go struct field PodCertificateRequestSpec.spec.nodeName of type types.NodeName",
        ),
        (("", "v1", "Secret"), json!({"data": {"a": "!"}}), "illegal base64 data at input byte 0"),
    ] {
        assert_eq!(read(kind, body).1.error.as_deref(), Some(text));
    }
}

#[test]
fn unknown_fields_are_dropped_and_named_with_their_path() {
    let body = json!({"spec": {"containers": [{"name": "a", "foo": 1}], "bar": {}}, "baz": 1});
    let (value, findings) = read(("", "v1", "Pod"), body);
    assert_eq!(
        findings.strict,
        [r#"unknown field "baz""#, r#"unknown field "spec.bar""#, r#"unknown field "spec.containers[0].foo""#]
    );
    assert!(value["spec"]["bar"].is_null());
}

#[test]
fn small_bodies_do_not_grow_into_large_objects() {
    let error = |item: Value| {
        let containers = Value::Array(vec![item; 100_000]);
        read(("", "v1", "Pod"), json!({ "spec": { "containers": containers } })).1.error
    };
    assert_eq!(error(json!({})).as_deref(), Some(TOO_LARGE));
    assert_eq!(error(Value::Null).as_deref(), Some(TOO_LARGE));
}

#[test]
fn findings_with_long_paths_are_few() {
    // Each would name the long key again.
    let unknown: Map<String, Value> = (0..100_000).map(|n| (format!("x{n}"), json!(1))).collect();
    let attributes = Map::from_iter([("k".repeat(1 << 20), Value::Object(unknown))]);
    let body = json!({ "spec": { "devices": [{ "attributes": attributes }] } });
    assert_eq!(read(("resource.k8s.io", "v1", "ResourceSlice"), body).1.strict.len(), 1);
}

#[test]
fn duplicates_are_named_once() {
    let schema = builtin();
    let id = schema.by_gvk("", "v1", "ConfigMap").unwrap();
    let body = r#"{"data": {"a": "1", "a": "2", "a": "3"}, "kind": "ConfigMap", "kind": "ConfigMap"}"#;
    let (value, findings) = decode(schema, id, true, &mut serde_json::Deserializer::from_str(body)).unwrap();
    assert_eq!(findings.strict, [r#"duplicate field "data.a""#, r#"duplicate field "kind""#]);
    assert_eq!(value["data"]["a"], "3");
}

#[test]
fn nulls_mean_what_they_mean_to_go() {
    let body = json!({"metadata": {"creationTimestamp": null, "labels": null},
        "spec": {"containers": null, "nodeSelector": {"a": null}, "tolerations": [null]}});
    let (value, _) = read(("", "v1", "Pod"), body);
    assert_eq!(
        value,
        json!({"metadata": {}, "spec": {"containers": null, "nodeSelector": {"a": ""}, "tolerations": [{}]}, "status": {}})
    );
}

#[test]
#[ignore = "a measurement: cargo test --release -- --ignored"]
fn how_long_a_pod_takes() {
    let schema = builtin();
    let id = schema.by_gvk("", "v1", "Pod").unwrap();
    let container = json!({"name": "app", "image": "registry.local/app:v1", "args": ["--a", "--b"],
        "env": [{"name": "A", "value": "b"}, {"name": "C", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "ports": [{"containerPort": 80, "name": "http"}], "resources": {"limits": {"cpu": "1", "memory": "1Gi"}},
        "volumeMounts": [{"name": "v", "mountPath": "/v"}], "livenessProbe": {"httpGet": {"port": 80}}});
    let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "labels": {"a": "b", "c": "d"}},
        "spec": {"containers": [container, container, container], "volumes": [{"name": "v", "emptyDir": {}}],
            "tolerations": [{"key": "a", "operator": "Exists"}], "nodeSelector": {"a": "b"}}});
    let text = serde_json::to_string(&body).unwrap();
    let start = std::time::Instant::now();
    const ROUNDS: u32 = 2000;
    for _ in 0..ROUNDS {
        let mut source = serde_json::Deserializer::from_str(&text);
        let (mut value, _) = decode(schema, id, true, &mut source).unwrap();
        crate::default::apply(schema, id, &mut value);
        assert!(value.is_object());
    }
    println!("{} bytes: {:?} each", text.len(), start.elapsed() / ROUNDS);
}

#[test]
fn only_what_decoding_would_not_change_is_taken_for_normal() {
    let samples = json!([null, "", "1000m", "2026-01-01T01:00:00+01:00", 0, 1, 1.5, 5_000_000_000_i64, false, [], [null], [{}], {}, {"a": ""}]);
    let schema = builtin();
    let mut normal = 0;
    for (_, name, id) in schema.structs() {
        for field in schema.fields(id) {
            for sample in samples.as_array().unwrap() {
                let mut value = zero(schema, id);
                value[schema.field_name(field)] = sample.clone();
                if is_normal(schema, id, &value) {
                    let (decoded, findings) = decode(schema, id, false, value.clone()).unwrap();
                    assert_eq!((decoded, findings.error), (value, None), "{name}");
                    normal += 1;
                }
            }
        }
    }
    assert!(normal > 1000, "{normal}");
}

#[test]
fn the_refusal_of_a_year_out_of_range_names_the_field() {
    let schema = builtin();
    let id = schema.by_gvk("", "v1", "Event").unwrap();
    // A write is normalized when it is decoded, and again before it is stored.
    let write = |event| normalize(schema, id, event).and_then(|event| normalize(schema, id, event));
    for (event, start) in [
        (
            json!({"lastTimestamp": "9999-12-31T23:59:59-01:00"}),
            r#"lastTimestamp: Invalid value: "10000-01-01T00:59:59Z""#,
        ),
        (
            json!({"series": {"lastObservedTime": "0000-01-01T00:00:00.000000+14:00"}}),
            r#"series.lastObservedTime: Invalid value: "-001-12-31T10:00:00.000000Z""#,
        ),
    ] {
        assert_eq!(write(event).unwrap_err(), format!("{start}: must be in the years 0000 to 9999 in UTC"));
    }
    assert!(write(json!({"lastTimestamp": "9999-12-31T23:59:59Z"})).is_ok());
    assert!(write(json!({"lastTimestamp": "9999-02-29T00:00:00Z"})).unwrap_err().ends_with("day out of range"));
}
