//! The kinds of the Gateway API, Traefik and Helm. The schema table lacks them and their definitions may admit anything, so each
//! value in `custom.yaml` is replaced in turn. With `READER_SEEDS=120`, each gets every boundary value.

use std::sync::Arc;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::json::{items, text};
use coracle_diagnosis::Snapshot;
use coracle_routes::gateway::{Serving, merge_status};
use coracle_routes::{Compiled, Kind, Objects, Options, cluster};
use serde_json::{Value, json};

use super::generate::LAST_DAY;
use super::seeds;

/// The items of a section of `custom.yaml`.
fn examples(section: &str) -> Vec<Value> {
    let sections: Value = serde_yaml::from_str(include_str!("custom.yaml")).unwrap();
    sections[section].as_array().unwrap().clone()
}

fn has_same_type(one: &Value, other: &Value) -> bool {
    std::mem::discriminant(one) == std::mem::discriminant(other) && one.is_i64() == other.is_i64()
}

/// Collects the JSON pointers to a value and to everything in it.
fn pointers(value: &Value, pointer: String, found: &mut Vec<String>) {
    for (index, item) in items(value).enumerate() {
        pointers(item, format!("{pointer}/{index}"), found);
    }
    for (name, member) in value.as_object().into_iter().flatten() {
        pointers(member, format!("{pointer}/{name}"), found);
    }
    found.push(pointer);
}

/// Calls `read` with variants of an object, and with whether the replaced value has kept its type.
fn vary(example: &Value, read: &mut dyn FnMut(&Value, bool)) {
    let boundaries = json!([
        null,
        false,
        true,
        i64::MIN,
        -1,
        0,
        65_536,
        u32::MAX,
        i64::MAX,
        1e300,
        "",
        "*",
        "\u{10ffff}\"\\\n\0",
        "-1s",
        "9223372036854775807h",
        LAST_DAY,
        [],
        {}
    ]);
    let mut all = Vec::new();
    for part in ["spec", "status"].into_iter().filter(|part| example[*part].is_object()) {
        pointers(&example[part], format!("/{part}"), &mut all);
    }
    let count = usize::try_from(seeds().div_ceil(6)).unwrap();
    for (offset, pointer) in all.iter().enumerate() {
        let original = example.pointer(pointer).unwrap();
        for keeps_type in [true, false] {
            let values = Vec::from_iter(items(&boundaries).filter(|it| has_same_type(it, original) == keeps_type));
            for value in values.iter().cycle().skip(offset).take(count.min(values.len())) {
                println!("{} {}: {pointer} = {value}", example["kind"], example["metadata"]["name"]);
                let mut object = example.clone();
                *object.pointer_mut(pointer).unwrap() = Value::clone(value);
                read(&object, keeps_type);
            }
        }
    }
}

fn insert(objects: &mut Objects, object: &Value) {
    let kind = Kind::ROUTING.into_iter().find(|kind| kind.names().1 == text(object, "kind")).unwrap();
    objects.insert(kind, Arc::new(object.clone()));
}

/// The objects of a section, and those that every section needs.
fn scene(section: &str) -> Objects {
    let mut objects = Objects::default();
    objects.insert(Kind::Settings, Arc::new(cluster::of_new_cluster(&json!({}))));
    examples("common").iter().chain(&examples(section)).for_each(|object| insert(&mut objects, object));
    objects
}

/// Also computes the statuses, as the leader does.
fn compile(objects: &Objects) -> Compiled {
    let compiled = coracle_routes::compile(objects, &Options::default());
    for (origin, report) in &compiled.reports {
        // The compiler catches a panic and reports it in these words.
        assert!(!format!("{report:?}").contains("internal error"), "{origin:?}: {report:?}");
        if let Some(object) = objects.get(origin.kind, &origin.name) {
            let wanted = report.status.as_ref();
            std::hint::black_box(merge_status(origin.kind, object, wanted, &Serving::default(), LAST_DAY));
        }
    }
    compiled
}

fn serves(compiled: &Compiled, host: &str) -> bool {
    format!("{:?}", compiled.table.ports).contains(host)
}

fn check_routes(section: &str, hosts: &[&str]) {
    let mut objects = scene(section);
    let unchanged = compile(&objects);
    for host in hosts {
        assert!(serves(&unchanged, host), "{host}: {:?}", unchanged.reports);
    }
    for example in examples(section) {
        vary(&example, &mut |object, _| {
            insert(&mut objects, object);
            let compiled = compile(&objects);
            assert!(serves(&compiled, "bystander.test"));
            let (_, report) = compiled.reports.iter().find(|(origin, _)| origin.kind == Kind::Ingress).unwrap();
            assert!(report.problems.is_empty(), "{report:?}");
        });
        insert(&mut objects, &example);
    }
}

#[test]
fn no_value_of_the_gateway_api_affects_another_namespace() {
    check_routes("gateway", &["http.test", "grpc.test", "tls.test"]);
}

#[test]
fn no_value_of_traefik_affects_another_namespace() {
    check_routes("traefik", &["http.test", "tls.test"]);
}

#[test]
fn every_kind_of_the_compiler_has_an_example() {
    let all = ["gateway", "traefik"].map(examples).concat();
    for (group, kind, _) in Kind::ROUTING.map(Kind::names) {
        let is_builtin = coracle_schema::builtin().by_gvk(group, "v1", kind).is_some();
        assert!(is_builtin || all.iter().any(|example| example["kind"] == kind), "{kind}");
    }
}

/// A value of the wrong type may make its object a finding instead.
#[test]
fn informers_and_diagnosis_decode_every_value_of_the_right_type() {
    use coracle_diagnosis::Kind;
    for example in ["gateway", "traefik", "helm"].map(examples).concat() {
        let name = text(&example, "kind");
        let resource = Resource { group: "example.org".into(), kind: name.to_owned().into(), ..PODS.clone() };
        let kind = Kind::ALL.iter().copied().find(|kind| kind.info().kind == name);
        vary(&example, &mut |object, keeps_type| {
            let json = object.to_string();
            assert_eq!(parse(&resource, json.as_bytes(), false).unwrap().decode::<Value>().unwrap(), *object);
            let Some(kind) = kind else { return };
            let mut snapshot = Snapshot::new(1_800_000_000, None);
            let added = snapshot.add_named(kind, "shop", "a", json.as_bytes());
            assert!(added.is_ok() || !keeps_type, "{added:?}");
            Kind::ALL.iter().for_each(|kind| snapshot.mark_listed(*kind, None));
            let is_named = snapshot.diagnose().unchecked.iter().any(|it| it.reason.contains("cannot be decoded"));
            assert_eq!(is_named, added.is_err());
        });
    }
}

/// The tests of `coracle-helm` cover the chart's Job.
#[test]
fn no_value_of_a_chart_hides_the_failure_of_another() {
    let [chart, config] = <[Value; 2]>::try_from(examples("helm")).unwrap();
    assert_eq!(coracle_helm::refusal(&chart), None);
    let check = |chart: &Value, config: &Value| {
        let mut problems = coracle_helm::Problems::new(false, true, 1_800_000_000);
        problems.add_chart(chart.clone());
        problems.add_chart(json!({"metadata": {"namespace": "other", "name": "bystander"},
            "status": {"conditions": [{"type": "Failed", "status": "True"}]}}));
        problems.add_config(config);
        assert!(problems.finish().iter().any(|finding| finding.what.contains("other/bystander has failed")));
    };
    vary(&chart, &mut |chart, _| {
        std::hint::black_box(coracle_helm::refusal(chart));
        check(chart, &config);
    });
    vary(&config, &mut |config, _| check(&chart, config));
}

#[test]
fn routes_compile_with_any_values_of_traefiks_chart() {
    let mut objects = scene("traefik");
    let config = examples("helm").pop().unwrap();
    assert!(cluster::digest(&config["spec"]["values"]).is_ok());
    vary(&config, &mut |config, _| {
        objects.insert(Kind::Settings, Arc::new(cluster::of_new_cluster(&config["spec"]["values"])));
        compile(&objects);
    });
}
