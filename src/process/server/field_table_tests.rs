//! No field is accepted and ignored: `tests/fields.txt` is checked against the schema, and against the tests that it names.

use std::collections::BTreeMap;

use coracle_schema::{Kind, TypeId};

use super::named_tests::{code_of, is_in_identifier, read};

const TABLE: &str = "tests/fields.txt";
const ROOTS: [&str; 3] = ["PodSpec", "ServiceSpec", "PersistentVolumeSource"];

/// `Type.field` of all that is reachable from the roots, except below the fields that `is_closed` names.
/// Each comes with the names of the fields that hold its type.
fn fields(is_closed: impl Fn(&str) -> bool) -> BTreeMap<String, Vec<&'static str>> {
    let schema = coracle_schema::builtin();
    let names: BTreeMap<TypeId, &str> = schema.structs().map(|(_, name, id)| (id, name)).collect();
    let mut open: Vec<_> = names.iter().filter(|(_, name)| ROOTS.contains(name)).map(|(id, _)| (*id, None)).collect();
    assert_eq!(open.len(), ROOTS.len());
    let mut found = BTreeMap::<_, Vec<_>>::new();
    while let Some((id, parent)) = open.pop() {
        match schema.kind(id) {
            Kind::List | Kind::Map => open.extend(schema.item(id).map(|item| (item, parent))),
            Kind::Struct => {
                for field in schema.fields(id) {
                    let name = format!("{}.{}", names[&id], schema.field_name(field));
                    if !is_closed(&name) && !found.contains_key(&name) {
                        open.push((field.node, Some(schema.field_name(field))));
                    }
                    found.entry(name).or_default().extend(parent);
                }
            }
            _ => {}
        }
    }
    found
}

/// The text before and after each occurrence of a whole word, within its line.
fn occurrences<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    code.lines()
        .flat_map(|line| line.split("\\n"))
        .flat_map(move |line| line.match_indices(word).map(move |(at, _)| (&line[..at], &line[at + word.len()..])))
        .filter(|(before, after)| !before.ends_with(is_in_identifier) && !after.starts_with(is_in_identifier))
}

/// The name of a field in the structs of `k8s_openapi`.
fn rust_name(key: &str) -> String {
    let mut name = String::new();
    for (previous, character) in " ".chars().chain(key.chars()).zip(key.chars()) {
        if character.is_uppercase() && previous.is_lowercase() {
            name.push('_');
        }
        name.push(character.to_ascii_lowercase());
    }
    if name == "type" { "type_".to_owned() } else { name }
}

/// Whether the code gives a field a value, in JSON, in YAML or in a struct. Reading the field does not count.
fn sets(code: &str, key: &str) -> bool {
    let is_set = |(before, after): (&str, &str)| {
        if before.ends_with("[\"") && after.starts_with("\"]") {
            return after.contains(" = ");
        }
        let is_string = before.ends_with('"') && after.starts_with('"');
        let is_key = after == ":" || (after.starts_with(": ") && !after.starts_with(": &"));
        let is_assigned = before.ends_with('.') && after.starts_with(" = ");
        is_string || is_key || is_assigned
    };
    occurrences(code, key).any(is_set) || occurrences(code, &rust_name(key)).any(is_set)
}

/// Many types have a `name` or a `path`, so the code must also name the field's type, or set a field that holds it.
fn check_code(code: &str, field: &str, parents: &[&str]) -> Result<(), String> {
    let (owner, key) = field.split_once('.').unwrap_or_default();
    if !sets(code, key) {
        return Err(format!("its test does not set {key}"));
    }
    let has_owner = occurrences(code, owner).next().is_some() || parents.iter().any(|parent| sets(code, parent));
    if !parents.is_empty() && !has_owner {
        return Err(format!("its test neither names {owner} nor sets one of {parents:?}"));
    }
    Ok(())
}

fn check_row(field: &str, kind: &str, test: &str, parents: &[&str]) -> Result<(), String> {
    match kind {
        "effect" | "refused" | "dropped" => code_of(test)?.map_or(Ok(()), |code| check_code(&code, field, parents)),
        // The test takes these from the schema, so its text does not mention them.
        "unsupported" => code_of(test).map(drop),
        "elsewhere" => Ok(()),
        _ => Err("expected effect, refused, unsupported, dropped or elsewhere, and the evidence".to_owned()),
    }
}

fn faults(table: &str) -> Vec<String> {
    let (mut faults, mut rows) = (Vec::new(), BTreeMap::new());
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (field, rest) = line.split_once(' ').unwrap_or((line, ""));
        let (kind, test) = rest.trim().split_once(' ').unwrap_or_default();
        faults.extend(rows.insert(field, (kind, test.trim())).map(|_| format!("{field}: listed twice")));
    }
    let wanted = fields(|field| rows.get(field).is_some_and(|(kind, _)| *kind != "effect"));
    for (field, parents) in wanted.iter() {
        let checked = match rows.get(field.as_str()) {
            Some((kind, test)) => check_row(field, kind, test, parents),
            None => Err("not listed".to_owned()),
        };
        faults.extend(checked.err().map(|why| format!("{field}: {why}")));
    }
    faults.extend(rows.keys().filter(|field| !wanted.contains_key(**field)).map(|field| format!("{field}: stale")));
    faults
}

#[test]
fn every_field_has_a_test_of_its_effect_or_of_its_refusal() {
    let faults = faults(&read(TABLE).unwrap());
    assert!(faults.is_empty(), "{TABLE}:\n{}", faults.join("\n"));
}

#[test]
fn a_missing_row_a_stale_row_a_missing_test_and_another_test_of_its_file_are_faults() {
    let table = read(TABLE).unwrap().replace("\nContainer.tty ", "\nContainer.gone ");
    let table = table.replace("::a_grpc_probe_requests", "::no_probe_requests");
    let table = table.replace("::a_pod_past_its_deadline_fails", "::a_job_that_is_done_is_not_started_again");
    let faults = faults(&table).join("\n");
    for expected in [
        "Container.tty: not listed",
        "Container.gone: stale",
        "GRPCAction.service: no function",
        "PodSpec.activeDeadlineSeconds: its test does not set",
    ] {
        assert!(faults.contains(expected), "{expected}: {faults}");
    }
}

#[test]
fn a_field_counts_only_where_it_is_set_in_its_own_type() {
    for (code, is_evidence) in [
        (r#"json!({"ports": [{"hostIP": ip}]})"#, true),
        (r#"apply("ports:\n- name: a\nhostIP: 192.0.2.1")"#, true),
        (r#"container["ports"][0]["hostIP"] = json!(ip);"#, true),
        ("ContainerPort { host_ip: Some(ip), ..port }", true),
        (r#"json!({"status": {"hostIP": ip}})"#, false),
        (r#"json!({"ports": [{"hostIPs": [ip]}]})"#, false),
        (r#"ContainerPort; assert_eq!(port["hostIP"], ip);"#, false),
        ("ContainerPort; assert_eq!(port.host_ip, ip);", false),
        ("ContainerPort; let port = |host_ip: &str| port;", false),
    ] {
        assert_eq!(check_code(code, "ContainerPort.hostIP", &["ports"]).is_ok(), is_evidence, "{code}");
    }
}
