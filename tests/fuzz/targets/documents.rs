//! Bodies of API requests. The first byte of an input chooses the kind, and a letter asks for strict validation.

use std::sync::LazyLock;

use coracle_apiserver::encoding::codec::{self, BodyFormat, Kind};
use coracle_schema::decode::FieldValidation;
use coracle_schema::managed::{self, Operation};
use coracle_schema::patch::{self, PatchKind};
use coracle_schema::{self as schema, TypeId};
use serde_json::{Value, json};

use super::{Shape, Target, shape};
use crate::budget::Budget;

static KINDS: LazyLock<[Kind<'static>; 8]> = LazyLock::new(|| {
    [
        Kind::builtin("", "v1", "Pod"),
        Kind::builtin("apps", "v1", "Deployment"),
        Kind::builtin("", "v1", "Service"),
        Kind::builtin("", "v1", "ConfigMap"),
        Kind::builtin("", "v1", "Secret"),
        Kind::builtin("batch", "v1", "CronJob"),
        Kind::builtin("networking.k8s.io", "v1", "NetworkPolicy"),
        Kind::builtin("rbac.authorization.k8s.io", "v1", "ClusterRole"),
    ]
});

/// An object of each kind, as it is stored.
static STORED: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let container = json!({ "name": "c", "image": "i", "ports": [{ "containerPort": 80 }], "env": [{ "name": "A", "value": "1" }] });
    let pod = json!({ "containers": [container, { "name": "d", "image": "i" }], "tolerations": [{ "key": "a", "operator": "Exists" }] });
    let template = json!({ "metadata": { "labels": { "a": "b" } }, "spec": pod });
    let selector = json!({ "matchLabels": { "a": "b" } });
    let rest = [
        json!({ "spec": pod }),
        json!({ "spec": { "selector": selector, "template": template } }),
        json!({ "spec": { "selector": { "a": "b" }, "ports": [{ "port": 80 }, { "port": 81, "name": "b" }] } }),
        json!({ "data": { "a": "b", "c": "d" } }),
        json!({ "data": { "a": "YQ==" }, "type": "Opaque" }),
        json!({ "spec": { "schedule": "* * * * *", "jobTemplate": { "spec": { "template": template } } } }),
        json!({ "spec": { "podSelector": selector, "ingress": [{ "ports": [{ "port": 1 }] }] } }),
        json!({ "rules": [{ "apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"] }] }),
    ];
    let stored = |(kind, mut value): (&Kind<'_>, Value)| {
        value["metadata"] =
            json!({ "name": "n", "namespace": "d", "labels": { "a": "b" }, "finalizers": ["a/b", "c/d"] });
        let mut decoded =
            codec::decode(*kind, value.to_string().as_bytes(), BodyFormat::Json, FieldValidation::Strict).unwrap();
        codec::default(*kind, &mut decoded.value);
        decoded.value
    };
    KINDS.iter().zip(rest).map(stored).collect()
});

struct Input<'a> {
    kind: Kind<'static>,
    node: TypeId,
    stored: &'static Value,
    validation: FieldValidation,
    body: &'a [u8],
}

fn input(bytes: &[u8]) -> Option<Input<'_>> {
    let (first, body) = bytes.split_first()?;
    let index = usize::from(first & 7);
    let validation = if first & 0x40 == 0 { FieldValidation::Ignore } else { FieldValidation::Strict };
    Some(Input {
        kind: KINDS[index],
        node: codec::type_of(KINDS[index]).unwrap(),
        stored: &STORED[index],
        validation,
        body,
    })
}

fn document(bytes: &[u8], format: BodyFormat) {
    let Some(input) = input(bytes) else { return };
    if let Ok(mut decoded) = codec::decode(input.kind, input.body, format, input.validation) {
        codec::default(input.kind, &mut decoded.value);
        codec::to_protobuf(&decoded.value);
        codec::to_yaml(decoded.value.to_string().as_bytes()).unwrap();
    }
}

/// Objects of one field take the most memory for their length.
const BUDGET: Budget = Budget { heap: (1 << 20, 1024), time: (50_000, 200) };
const WORDS: &[&str] = &[
    "\"metadata\":{",
    "\"spec\":{",
    "\"containers\":[{",
    "\"labels\":{",
    "\"data\":{",
    "\"managedFields\":[{",
    "\"name\":\"a\",",
    "null",
    "true",
    "{}",
    "[]",
    "\"\"",
    "1e400",
    "-0",
    "\\u0000",
    "\\ud800",
    "\"apiVersion\":\"v1\",",
    "\"kind\":\"Pod\",",
    "\"$patch\":\"replace\",",
    "\"$patch\":\"delete\",",
    "\"$setElementOrder/containers\":[",
    "\"$retainKeys\":[",
    "\"$deleteFromPrimitiveList/finalizers\":[",
    "\"creationTimestamp\":\"2026-01-01T00:00:00Z\",",
];
const DOCUMENTS: &[Shape] = &[
    shape("0{\"metadata\":{\"labels\":{", "\"k#\":\"v\",", "\"z\":\"\"}}}"),
    shape("p{\"metadata\":{\"labels\":{", "\"k\":\"v\",", "\"k\":\"\"}}}"),
    shape("p{", "\"unknown#\":{\"a\":[1]},", "\"z\":0}"),
    shape("0{\"spec\":{\"containers\":[", "{\"name\":\"c#\",\"env\":[{\"name\":\"a\"}]},", "{}]}}"),
    shape("3{\"data\":{\"a\":\"", "\\u0001\\n", "\"}}"),
    shape("0{\"metadata\":{\"managedFields\":[{\"fieldsV1\":", "{\"f:a\":{},\"b\":", "0"),
];

pub const JSON: Target = Target {
    name: "json",
    run: |bytes| document(bytes, BodyFormat::Json),
    budget: BUDGET,
    words: WORDS,
    shapes: DOCUMENTS,
};

pub const YAML: Target = Target {
    name: "yaml",
    run: |bytes| document(bytes, BodyFormat::Yaml),
    budget: BUDGET,
    words: &[
        "&a ",
        "*a",
        "<<: ",
        "- ",
        "? ",
        ": ",
        "|\n ",
        ">-\n",
        "---\n",
        "!!binary ",
        "!!str ",
        "%YAML 1.1\n",
        "#\n",
        "{",
        "[",
        "'",
        "\"",
        "\n  ",
        "metadata:\n",
        "0x1f",
        ".inf",
        "~",
    ],
    shapes: &[
        shape("3data:\n", "  k#: v\n", ""),
        shape("3data:\n", "  k: v\n", ""),
        shape("s", "a: &a#\n", ""),
        shape("3data: {a: [", "&a# b, *a#, ", "]}"),
        shape("3data:\n  a: |\n", "    #\n\n", ""),
        shape("3data:\n  a: \"", "\\x01 \n", "\""),
        shape("3", "\n \n", "a: b"),
        shape("3", "---\na#: b\n", ""),
        shape("3{", "? a#, ", "}"),
    ],
};

pub const PROTOBUF: Target = Target {
    name: "protobuf",
    run: |bytes| document(bytes, BodyFormat::Protobuf),
    budget: BUDGET,
    words: &["k8s\0", "\n\t\n\x02v1\x12\x03Pod\x12", "\x0a\x00", "\x12\x00", "\u{7f}\u{7f}"],
    shapes: &[],
};

fn patched(bytes: &[u8]) {
    let Some((method, rest)) = bytes.split_first() else { return };
    let Some(input) = input(rest) else { return };
    let kind = match method {
        b'j' => PatchKind::Json,
        b'm' => PatchKind::Merge,
        _ => PatchKind::Strategic,
    };
    let _ = patch::apply(schema::builtin(), input.node, kind, input.stored, input.body, input.validation);
}

pub const PATCH: Target = Target {
    name: "patch",
    run: patched,
    budget: BUDGET,
    words: &[
        "{\"op\":\"add\",\"path\":\"/metadata/labels/a\",\"value\":\"b\"},",
        "{\"op\":\"copy\",\"from\":\"/spec\",\"path\":\"/spec/a\"},",
        "{\"op\":\"move\",\"from\":\"/spec\",\"path\":\"\"},",
        "{\"op\":\"test\",\"path\":\"/~1~0\",\"value\":null},",
        "{\"op\":\"remove\",\"path\":\"/spec/containers/0\"},",
        "\"$patch\":\"replace\",",
        "\"$patch\":\"delete\",",
        "\"$patch\":\"merge\",",
        "\"$setElementOrder/containers\":[{\"name\":\"d\"}],",
        "\"$retainKeys\":[\"containers\"],",
        "\"$deleteFromPrimitiveList/finalizers\":[\"a/b\"],",
        "/-",
        "null",
    ],
    shapes: &[
        shape(
            "j0[",
            "{\"op\":\"add\",\"path\":\"/metadata/labels/k#\",\"value\":\"v\"},",
            "{\"op\":\"test\",\"path\":\"/kind\",\"value\":\"Pod\"}]",
        ),
        shape(
            "j0[",
            "{\"op\":\"add\",\"path\":\"/metadata/finalizers/0\",\"value\":\"v/#\"},",
            "{\"op\":\"test\",\"path\":\"/kind\",\"value\":\"Pod\"}]",
        ),
        shape("m3{\"data\":{", "\"k#\":\"v\",", "\"z\":null}}"),
        shape("s3{\"data\":{", "\"k#\":\"v\",", "\"z\":null}}"),
        shape("s0{\"spec\":{\"containers\":[", "{\"name\":\"c#\",\"image\":\"i\"},", "{\"name\":\"c\"}]}}"),
        shape("s0{\"spec\":{\"containers\":[", "{\"name\":\"c#\",\"$patch\":\"delete\"},", "{\"name\":\"c\"}]}}"),
        shape("s0{\"spec\":{\"$setElementOrder/containers\":[", "{\"name\":\"c#\"},", "{\"name\":\"c\"}]}}"),
        shape("s0{\"metadata\":{\"finalizers\":[", "\"a/f#\",", "\"a/b\"]}}"),
        shape("s0{\"metadata\":{\"$deleteFromPrimitiveList/finalizers\":[", "\"a/f#\",", "\"a/b\"]}}"),
    ],
};

fn operation(api_version: &str, work: impl FnOnce(&Operation<'_>)) {
    let reset = managed::Set::default();
    work(&Operation { manager: "m", api_version, subresource: "", now: "2026-01-01T00:00:00Z", reset: &reset });
}

fn applied(bytes: &[u8]) {
    let Some(input) = input(bytes) else { return };
    let Ok(decoded) = codec::decode_apply(input.body, input.validation) else { return };
    let mut patch = decoded.value;
    if !patch.is_object() {
        return;
    }
    let api_version = input.kind.api_version();
    patch["apiVersion"] = api_version.as_str().into();
    patch["kind"] = input.kind.kind.into();
    operation(&api_version, |operation| {
        let apply = |live: &Value| managed::apply(schema::builtin(), input.node, Some(live), &patch, operation, true);
        // The second time it finds its own fields.
        if let Ok(once) = apply(input.stored) {
            let _ = apply(&once);
        }
    });
}

pub const APPLY: Target = Target {
    name: "apply",
    run: applied,
    budget: BUDGET,
    words: WORDS,
    shapes: &[
        shape("3{\"data\":{", "\"k#\":\"v\",", "\"z\":\"\"}}"),
        shape("0{\"spec\":{\"containers\":[", "{\"name\":\"c#\",\"image\":\"i\"},", "{\"name\":\"c\"}]}}"),
        shape("0{\"metadata\":{\"finalizers\":[", "\"a/f#\",", "\"a/b\"]}}"),
    ],
};

/// An object whose `managedFields` somebody made up, updated and applied to.
fn managed(bytes: &[u8]) {
    let Some(input) = input(bytes) else { return };
    let Ok(fields) = serde_json::from_slice::<Value>(input.body) else { return };
    let mut live = input.stored.clone();
    live["metadata"]["managedFields"] = fields;
    let mut new = live.clone();
    new["metadata"]["labels"] = json!({ "c": "d" });
    let api_version = input.kind.api_version();
    operation(&api_version, |operation| {
        managed::update(schema::builtin(), input.node, Some(input.stored), &mut new, operation);
        let patch =
            json!({ "apiVersion": api_version, "kind": input.kind.kind, "metadata": { "labels": { "a": "z" } } });
        for force in [false, true] {
            let _ = managed::apply(schema::builtin(), input.node, Some(&live), &patch, operation, force);
        }
    });
}

pub const MANAGED_FIELDS: Target = Target {
    name: "managed_fields",
    run: managed,
    budget: BUDGET,
    words: &[
        "\"f:metadata\":{",
        "\"f:labels\":{",
        "\"f:a\":{},",
        "\"f:spec\":{",
        "\"k:{\\\"name\\\":\\\"c\\\"}\":{",
        "\"v:\\\"a/b\\\"\":{},",
        "\"i:0\":{},",
        "\".\":{},",
        "\"operation\":\"Apply\",",
        "\"operation\":\"Update\",",
        "\"manager\":\"m\",",
        "\"apiVersion\":\"v1\",",
        "\"time\":null,",
        "\"fieldsType\":\"FieldsV1\",",
        "\"fieldsV1\":{",
        "\"subresource\":\"status\",",
    ],
    shapes: &[
        shape(
            "0[{\"manager\":\"a\",\"operation\":\"Apply\",\"apiVersion\":\"v1\",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":{\"f:metadata\":{\"f:labels\":{",
            "\"f:k#\":{},",
            "\"f:a\":{}}}}}]",
        ),
        shape(
            "0[",
            "{\"manager\":\"m#\",\"operation\":\"Update\",\"apiVersion\":\"v1\",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":{\"f:metadata\":{\"f:labels\":{\"f:a\":{}}}}},",
            "{}]",
        ),
        shape(
            "0[",
            "{\"manager\":\"m#\",\"operation\":\"Apply\",\"apiVersion\":\"v1\",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":{\"f:metadata\":{\"f:labels\":{\"f:a\":{}}}}},",
            "{}]",
        ),
    ],
};
