//! No field is accepted and ignored: `tests/fields.txt` is checked against the schema, and against the tests that it names.

use coracle_apimachinery::collections::{OrdMap, OrdSet};
use coracle_schema::{Kind, TypeId};

const TABLE: &str = "tests/fields.txt";
const ROOTS: [&str; 3] = ["PodSpec", "ServiceSpec", "PersistentVolumeSource"];

pub(crate) fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR")))
        .map_err(|error| format!("{path}: {error}"))
}

/// `Type.field` of all that is reachable from the roots, except below the fields that `is_closed` names.
fn fields(is_closed: impl Fn(&str) -> bool) -> OrdSet<String> {
    let schema = coracle_schema::builtin();
    let names: OrdMap<TypeId, &str> = schema.structs().map(|(_, name, id)| (id, name)).collect();
    let mut open: Vec<_> = names.iter().filter(|(_, name)| ROOTS.contains(name)).map(|(id, _)| *id).collect();
    assert_eq!(open.len(), ROOTS.len());
    let mut found = OrdSet::new();
    while let Some(id) = open.pop() {
        match schema.kind(id) {
            Kind::List | Kind::Map => open.extend(schema.item(id)),
            Kind::Struct => {
                for field in schema.fields(id) {
                    let name = format!("{}.{}", names[&id], schema.field_name(field));
                    if !is_closed(&name) {
                        open.extend((!found.contains(&name)).then_some(field.node));
                    }
                    found.insert(name);
                }
            }
            _ => {}
        }
    }
    found
}

/// Whether the test exists. One of this project must also mention the field, in any letter case, somewhere in its file.
pub(crate) fn check_test(field: &str, test: &str) -> Result<(), String> {
    if let Some(name) = test.strip_prefix("conformance: ") {
        let is_it = |line: &str| line.split_once("] ").is_some_and(|(_, line)| line.starts_with(&format!("{name} [")));
        return read("tests/conformance/names.txt")?
            .lines()
            .any(is_it)
            .then_some(())
            .ok_or(format!("no test {name:?}"));
    }
    let text = if let Some(name) = test.strip_prefix("variant: ") {
        let all: serde_yaml::Value = serde_yaml::from_str(&read("tests/reference-node/variants.yaml")?).unwrap();
        serde_yaml::to_string(all["variants"].get(name).ok_or(format!("no variant {name:?}"))?).unwrap()
    } else {
        let (path, name) = test.split_once("::").ok_or(format!("{test:?} is not FILE::FUNCTION"))?;
        let text = read(path)?;
        let (before, _) = text.split_once(&format!("fn {name}(")).ok_or(format!("no function {name} in {path}"))?;
        if !before.lines().rev().nth(1).into_iter().chain(before.lines().last()).any(|line| line.contains("test")) {
            return Err(format!("{name} in {path} is not a test"));
        }
        text
    };
    let plain = |text: &str| text.to_lowercase().replace('_', "");
    let word = field.rsplit('.').next().unwrap_or_default();
    plain(&text).contains(&plain(word)).then_some(()).ok_or(format!("{test} does not mention {word}"))
}

fn faults(table: &str) -> Vec<String> {
    let (mut faults, mut rows) = (Vec::new(), OrdMap::new());
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (field, rest) = line.split_once(' ').unwrap_or((line, ""));
        let (kind, evidence) = rest.trim().split_once(' ').unwrap_or_default();
        let checked = match kind {
            "effect" | "refused" | "dropped" => check_test(field, evidence.trim()),
            // The test takes these from the schema, so its text does not mention them.
            "unsupported" => check_test("", evidence.trim()),
            "elsewhere" => Ok(()),
            _ => Err("expected effect, refused, unsupported, dropped or elsewhere, and the evidence".to_owned()),
        };
        faults.extend(checked.err().map(|why| format!("{field}: {why}")));
        faults.extend(rows.insert(field, kind).map(|_| format!("{field}: listed twice")));
    }
    let wanted = fields(|field| rows.get(field).is_some_and(|kind| *kind != "effect"));
    let unlisted = wanted.iter().filter(|field| !rows.contains_key(field.as_str()));
    faults.extend(unlisted.map(|field| format!("{field}: not listed")));
    faults.extend(rows.keys().filter(|field| !wanted.contains(**field)).map(|field| format!("{field}: stale")));
    faults
}

#[test]
fn every_field_has_a_test_of_its_effect_or_of_its_refusal() {
    let faults = faults(&read(TABLE).unwrap());
    assert!(faults.is_empty(), "{TABLE}:\n{}", faults.join("\n"));
}

#[test]
fn a_missing_row_a_stale_row_and_a_missing_test_are_faults() {
    let table = read(TABLE).unwrap().replace("\nContainer.tty ", "\nContainer.gone ");
    let table = table.replace("::a_grpc_probe_requests", "::no_probe_requests");
    let faults = faults(&table).join("\n");
    for expected in ["Container.tty: not listed", "Container.gone: stale", "GRPCAction.service: no function"] {
        assert!(faults.contains(expected), "{expected}: {faults}");
    }
}
