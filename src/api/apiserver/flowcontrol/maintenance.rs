//! What has to be written so that the objects that every cluster has are there and up to date, and what the status of FlowSchemas
//! must say. Pure; `coracle_system_controllers::flow_objects` does the writing.

use coracle_apimachinery::json::text_at;
use coracle_strategy::flow::objects::{
    AUTOUPDATE, mandatory_levels, mandatory_schemas, suggested_levels, suggested_schemas,
};
use coracle_strategy::flow::rules::{LevelSpec, SchemaSpec};
use coracle_strategy::value::{int, list, object_mut};
use serde_json::{Value, json};

/// The condition that reports whether the priority level of a FlowSchema exists.
const DANGLING: &str = "Dangling";

/// A write.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    Create(Value),
    /// Carries the resource version that it was made from.
    Replace(Value),
    /// An object that earlier versions had.
    Delete(String),
}

/// What Go's `strconv.ParseBool` makes of an annotation.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

fn autoupdate(object: &Value) -> Option<bool> {
    parse_bool(object["metadata"]["annotations"][AUTOUPDATE].as_str()?)
}

fn is_current(stored: &Value, wanted: &Value) -> bool {
    let (spec, wanted) = (&stored["spec"], &wanted["spec"]);
    if stored["kind"] == "FlowSchema" {
        return SchemaSpec::new(spec) == SchemaSpec::new(wanted);
    }
    // How much the exempt level lends is the administrator's to say.
    text_at(spec, "/type") == text_at(wanted, "/type")
        && (text_at(wanted, "/type") == "Exempt" && spec["exempt"].is_object()
            || LevelSpec::new(spec) == LevelSpec::new(wanted))
}

/// What a stored object must become; none when it is as it should be.
fn revise(stored: &Value, wanted: &Value, is_mandatory: bool) -> Option<Value> {
    // Without a usable annotation a suggested object is ours until somebody has changed its spec.
    let is_ours = is_mandatory || autoupdate(stored).unwrap_or_else(|| int(stored, "/metadata/generation") == Some(1));
    let is_stale = is_ours && !is_current(stored, wanted);
    if !is_stale && autoupdate(stored) == Some(is_ours) {
        return None;
    }
    let mut revised = stored.clone();
    if is_stale {
        revised["spec"] = wanted["spec"].clone();
    }
    object_mut(&mut revised["metadata"], "annotations").insert(AUTOUPDATE.to_owned(), json!(is_ours.to_string()));
    Some(revised)
}

fn plan(stored: &[Value], suggested: &[Value], mandatory: &[Value]) -> Vec<Change> {
    let name = |object: &Value| text_at(object, "/metadata/name").to_owned();
    let wanted = suggested.iter().map(|object| (object, false)).chain(mandatory.iter().map(|object| (object, true)));
    let mut changes: Vec<Change> = wanted
        .clone()
        .filter_map(|(wanted, is_mandatory)| match stored.iter().find(|object| name(object) == name(wanted)) {
            None => Some(Change::Create(wanted.clone())),
            Some(stored) => revise(stored, wanted, is_mandatory).map(Change::Replace),
        })
        .collect();
    let is_unwanted = |object: &&Value| {
        autoupdate(object) == Some(true) && !wanted.clone().any(|(wanted, _)| name(wanted) == name(object))
    };
    changes.extend(stored.iter().filter(is_unwanted).map(|object| Change::Delete(name(object))));
    changes
}

/// What to write to the PriorityLevelConfigurations.
pub fn plan_levels(stored: &[Value]) -> Vec<Change> {
    plan(stored, suggested_levels(), mandatory_levels())
}

/// What to write to the FlowSchemas.
pub fn plan_schemas(stored: &[Value]) -> Vec<Change> {
    plan(stored, suggested_schemas(), mandatory_schemas())
}

/// Names of FlowSchemas whose status does not say whether their level exists, and the condition that does.
pub fn conditions(schemas: &[Value], levels: &[Value], now: &str) -> Vec<(String, Value)> {
    let condition = |schema: &Value| {
        let level = text_at(schema, "/spec/priorityLevelConfiguration/name");
        let exists = levels.iter().any(|object| text_at(object, "/metadata/name") == level);
        let (status, reason, rest) =
            if exists { ("False", "Found", "it exists") } else { ("True", "NotFound", "there is no such object") };
        let link = if exists { "and" } else { "but" };
        let message =
            format!("This FlowSchema references the PriorityLevelConfiguration object named \"{level}\" {link} {rest}");
        let is_said = list(schema, "/status/conditions").iter().any(|c| {
            c["type"] == DANGLING && c["status"] == status && c["reason"] == reason && c["message"] == message.as_str()
        });
        let condition = json!({
            "type": DANGLING, "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
        });
        (!is_said).then(|| (text_at(schema, "/metadata/name").to_owned(), condition))
    };
    schemas.iter().filter_map(condition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh(mut changes: Vec<Change>) -> Vec<Value> {
        let stored = |change| match change {
            Change::Create(mut object) => {
                object["metadata"]["generation"] = json!(1);
                object
            }
            other => panic!("{other:?}"),
        };
        changes.drain(..).map(stored).collect()
    }

    #[test]
    fn a_fresh_cluster_gets_all_and_then_nothing_changes() {
        let (schemas, levels) = (fresh(plan_schemas(&[])), fresh(plan_levels(&[])));
        assert_eq!((schemas.len(), levels.len()), (11, 8));
        assert_eq!((plan_schemas(&schemas), plan_levels(&levels)), (vec![], vec![]));
    }

    #[test]
    fn changes_of_an_administrator_stay_when_the_annotation_says_so() {
        let mut levels = fresh(plan_levels(&[]));
        let system = levels.iter().position(|l| l["metadata"]["name"] == "system").unwrap();
        let mut change = |annotation: Value, generation: i64| {
            levels[system]["spec"]["limited"]["nominalConcurrencyShares"] = json!(77);
            levels[system]["metadata"]["annotations"] = annotation;
            levels[system]["metadata"]["generation"] = json!(generation);
            plan_levels(&levels)
        };
        assert_eq!(change(json!({ AUTOUPDATE: "false" }), 2), []);
        let [Change::Replace(put_back)] = &change(json!({ AUTOUPDATE: "true" }), 2)[..] else { panic!() };
        assert_eq!(put_back["spec"]["limited"]["nominalConcurrencyShares"], 30);
        let [Change::Replace(marked)] = &change(Value::Null, 2)[..] else { panic!() };
        assert_eq!(marked["spec"]["limited"]["nominalConcurrencyShares"], 77);
        assert_eq!(marked["metadata"]["annotations"][AUTOUPDATE], "false");
        let [Change::Replace(put_back)] = &change(Value::Null, 1)[..] else { panic!() };
        assert_eq!(put_back["spec"]["limited"]["nominalConcurrencyShares"], 30);
    }

    #[test]
    fn mandatory_ones_are_put_back_but_for_what_exempt_lends() {
        let mut levels = fresh(plan_levels(&[]));
        for level in &mut levels {
            match level["metadata"]["name"].as_str().unwrap() {
                "exempt" => level["spec"]["exempt"]["lendablePercent"] = json!(50),
                "catch-all" => {
                    level["spec"]["limited"]["nominalConcurrencyShares"] = json!(99);
                    level["metadata"]["annotations"][AUTOUPDATE] = json!("false");
                }
                _ => {}
            }
        }
        let [Change::Replace(put_back)] = &plan_levels(&levels)[..] else { panic!() };
        assert_eq!(put_back["spec"]["limited"]["nominalConcurrencyShares"], 5);
        assert_eq!(put_back["metadata"]["annotations"][AUTOUPDATE], "true");
    }

    #[test]
    fn objects_of_earlier_versions_go_and_those_of_users_stay() {
        let mut schemas = fresh(plan_schemas(&[]));
        for (name, annotations) in
            [("old", json!({ AUTOUPDATE: "true" })), ("mine", json!({})), ("kept", json!({ AUTOUPDATE: "false" }))]
        {
            schemas.push(json!({ "kind": "FlowSchema", "metadata": { "name": name, "annotations": annotations } }));
        }
        assert_eq!(plan_schemas(&schemas), [Change::Delete("old".to_owned())]);
    }

    #[test]
    fn a_schema_without_its_level_dangles() {
        let mut schema =
            json!({ "metadata": { "name": "s" }, "spec": { "priorityLevelConfiguration": { "name": "l" } } });
        let level = json!({ "metadata": { "name": "l" } });
        let [(name, dangles)] = &conditions(std::slice::from_ref(&schema), &[], "now")[..] else { panic!() };
        assert_eq!((name.as_str(), &dangles["status"], &dangles["reason"]), ("s", &json!("True"), &json!("NotFound")));
        let text =
            "This FlowSchema references the PriorityLevelConfiguration object named \"l\" but there is no such object";
        assert_eq!(dangles["message"], text);
        schema["status"]["conditions"] = json!([dangles]);
        assert!(conditions(std::slice::from_ref(&schema), &[], "later").is_empty());
        let [(_, found)] = &conditions(std::slice::from_ref(&schema), &[level], "later")[..] else { panic!() };
        assert_eq!((&found["status"], &found["reason"]), (&json!("False"), &json!("Found")));
    }
}
