//! Jobs and CronJobs: a selector made of the Job's own identity, policies for failures and successes, and what may change.

mod status;
mod update;

use std::collections::BTreeSet;

use coracle_apimachinery::conditions;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::schedule::Schedule;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::timezone;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::field::Field;
use super::gated::Gated;
use super::selector::label_selector;
use super::value::{object_mut, truth};
use super::workload::{finds, mismatch, stricter_template};
use super::{Context, Strategy, declarative, gated, pod, warnings};

const IMMUTABLE: &str = "field is immutable";
const INDEXED_ONLY: &str = "requires indexed completion mode";
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const MANAGER_MAX: usize = 63;
const INDEXED_PARALLELISM_MAX: i64 = 100_000;
/// Above so many completions, Jobs that count failures by index stay below the next two figures.
const MANY_COMPLETIONS: i64 = 100_000;
const PARALLELISM_MAX: i64 = 10_000;
const FAILED_INDEXES_MAX: i64 = 10_000;
const SUCCEEDED_INDEXES_MAX: usize = 64 * 1024;

/// Jobs.
pub static JOB: Strategy = Strategy {
    gated: &[gated::TEMPLATE, Gated::new("spec", &["scheduling"])],
    warnings: warnings::pod::workload,
    prepare_create: |_, new| {
        new["status"] = json!({});
        manage_default_labels(new);
        if !truth(new, "/spec/manualSelector") {
            generate_selector(new);
        }
        default_labels(new);
    },
    prepare_update: |_, new, _| default_labels(new),
    validate_create: |_, new| job(new),
    validate_update: |context, new, old| match context.subresource {
        "" => update::validate(new, old),
        _ => job_status(new, old),
    },
    stricter: |subresource, new, old| match subresource {
        "" => ErrorList::from([stricter_template(subresource, new, old), host_names(new)]),
        _ => status::rules(subresource, new, old),
    },
    generation: true,
    ..Strategy::DEFAULT
};

/// CronJobs.
pub static CRON_JOB: Strategy = Strategy {
    gated: &[
        gated::pod_spec("spec.jobTemplate.spec.template.spec"),
        Gated::new("spec.jobTemplate.spec", &["scheduling"]),
    ],
    warnings: warnings::pod::workload,
    prepare_create: |_, new| new["status"] = json!({}),
    validate_create: |context, new| {
        let mut errors = cron_job(&Field::new(&new["spec"], "spec"), None);
        if context.name.len() > 52 {
            errors.push(FieldError::invalid("metadata.name", context.name, "must be no more than 52 characters"));
        }
        errors
    },
    validate_update: |context: &Context<'_>, new, old| match context.subresource {
        "" => cron_job(&Field::new(&new["spec"], "spec"), Some(&Field::new(&old["spec"], "spec"))),
        _ => ErrorList::new(),
    },
    stricter: |_, new, _| pod::stricter_spec(new, "spec.jobTemplate.spec.template.spec"),
    generation: true,
    ..Strategy::DEFAULT
};

/// A Job without labels has those of its template, including the generated ones.
fn default_labels(job: &mut Value) {
    if job["metadata"]["labels"].is_null() {
        job["metadata"]["labels"] = job["spec"]["template"]["metadata"]["labels"].clone();
    }
}

/// Whoever creates a Job without labels manages those that it gets from its template, but not the generated ones.
fn manage_default_labels(job: &mut Value) {
    let (None, Some(labels)) =
        (job.pointer("/metadata/labels"), job["spec"]["template"]["metadata"]["labels"].as_object())
    else {
        return;
    };
    let keys = labels.keys().map(|key| format!("f:{key}")).chain([".".to_owned()]);
    let managed: Value = keys.map(|key| (key, json!({}))).collect();
    // Defaults are no part of what is applied.
    if let Some([creator]) =
        job.pointer_mut("/metadata/managedFields").and_then(Value::as_array_mut).map(Vec::as_mut_slice)
        && creator["operation"] == "Update"
    {
        object_mut(&mut creator["fieldsV1"], "f:metadata").insert("f:labels".to_owned(), managed);
    }
}

/// Pods of a Job are found by its uid, under the label of today and of old.
fn generate_selector(job: &mut Value) {
    let (name, uid) = (text_at(job, "/metadata/name").to_owned(), text_at(job, "/metadata/uid").to_owned());
    if !job["spec"]["template"].is_object() {
        return;
    }
    let labels = object_mut(&mut job["spec"]["template"]["metadata"], "labels");
    for (key, value) in [
        ("job-name", &name),
        ("batch.kubernetes.io/job-name", &name),
        ("controller-uid", &uid),
        ("batch.kubernetes.io/controller-uid", &uid),
    ] {
        labels.entry(key).or_insert_with(|| json!(value));
    }
    let selector = object_mut(&mut job["spec"]["selector"], "matchLabels");
    selector.entry("batch.kubernetes.io/controller-uid").or_insert_with(|| json!(uid));
}

fn job(job: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    if !truth(job, "/spec/manualSelector") {
        generated_selector(job, &mut errors);
    }
    selected_spec(&Field::new(&job["spec"], "spec"), &mut errors);
    errors.extend(host_names(job));
    errors
}

/// The pods of an indexed Job are named after it and their index.
fn host_names(job: &Value) -> ErrorList {
    let (mut errors, spec) = (ErrorList::new(), Field::new(&job["spec"], "spec"));
    let (name, completions) = (text_at(job, "/metadata/name"), spec.get("completions").int().unwrap_or(0));
    let host = format!("{name}-{}", completions - 1);
    if spec.get("completionMode").text() == "Indexed" && completions > 0 && !names::dns1123_label(&host).is_empty() {
        let why = format!("will not able to create pod with invalid DNS label: {host}");
        errors.push(FieldError::invalid("metadata.name", name, why));
    }
    errors
}

/// Nobody else's pods may be the Job's.
fn generated_selector(job: &Value, errors: &mut ErrorList) {
    let (name, uid) = (&job["metadata"]["name"], &job["metadata"]["uid"]);
    let labels = json!({"controller-uid": uid, "job-name": name,
        "batch.kubernetes.io/controller-uid": uid, "batch.kubernetes.io/job-name": name});
    let template = &job["spec"]["template"]["metadata"]["labels"];
    for key in ["controller-uid", "job-name", "batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-name"] {
        let expected = labels[key].as_str().unwrap_or_default();
        match template.get(key) {
            None => {
                let at = format!("spec.template.metadata.labels[{key}]");
                errors.push(FieldError::required(at, format!("must be '{expected}'")));
            }
            Some(value) if value != expected => {
                let why = format!("must be '{expected}'");
                errors.push(FieldError::invalid(
                    format!("spec.template.metadata.labels[{key}]"),
                    template.clone(),
                    why,
                ));
            }
            Some(_) => {}
        }
    }
    let selector = &job["spec"]["selector"];
    let finds = |selector: Selector| labels.as_object().is_some_and(|labels| selector.matches(labels));
    if selector.is_object() && !Selector::from_json(selector).is_some_and(finds) {
        errors.push(FieldError::invalid("spec.selector", selector.clone(), "`selector` not auto-generated"));
    }
}

/// The spec of a Job, with its selector.
fn selected_spec(spec: &Field, errors: &mut ErrorList) {
    self::spec(spec, errors);
    let selector = spec.get("selector");
    if !selector.is_set() {
        errors.push(selector.required(""));
    }
    errors.extend(label_selector(&selector));
    let template = spec.get("template");
    errors.extend(finds(&selector, &template).and_then(|found| mismatch(&template, found)));
}

/// The spec of a Job or of a CronJob's Jobs.
fn spec(spec: &Field, errors: &mut ErrorList) {
    let (failed, per_index) = (spec.get("maxFailedIndexes"), spec.get("backoffLimitPerIndex"));
    let counts = ["parallelism", "completions", "activeDeadlineSeconds", "backoffLimit", "ttlSecondsAfterFinished"];
    counts.iter().for_each(|key| spec.get(key).check_not_negative(errors));
    per_index.check_not_negative(errors);
    failed.check_not_negative(errors);
    if failed.is_set() && !per_index.is_set() {
        errors.push(per_index.required("when maxFailedIndexes is specified"));
    }
    let manager = spec.get("managedBy");
    if manager.is_set() {
        errors.extend(names::domain_prefixed_path(&manager.to_string(), manager.text()));
        if manager.text().len() > MANAGER_MAX {
            errors.push(FieldError::too_long(manager.to_string(), MANAGER_MAX));
        }
    }
    let mode = spec.get("completionMode");
    mode.check_one_of(errors, &["NonIndexed", "Indexed"]);
    let is_indexed = mode.text() == "Indexed";
    if is_indexed {
        indexes(spec, errors);
    } else if !mode.is_set() || mode.text() == "NonIndexed" {
        errors.extend(
            [&per_index, &failed].into_iter().filter(|field| field.is_set()).map(|field| field.invalid(INDEXED_ONLY)),
        );
    }
    failure_policy(spec, errors);
    let success = spec.get("successPolicy");
    if success.is_set() && !is_indexed {
        errors.push(success.invalid(INDEXED_ONLY));
    } else if success.is_set() {
        success_policy(spec, errors);
    }
    let has_policy = spec.get("podFailurePolicy").is_set();
    let replacement: &[&str] = if has_policy { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    spec.get("podReplacementPolicy").check_one_of(errors, replacement);
    let template = spec.get("template");
    errors.extend(pod::template(&template));
    let restart = template.get("spec.restartPolicy");
    match restart.text() {
        "" | "Always" => errors.push(restart.required("valid values: \"OnFailure\", \"Never\"")),
        "OnFailure" if has_policy => {
            errors.push(restart.invalid("only \"Never\" is supported when podFailurePolicy is specified"));
        }
        "OnFailure" | "Never" => {}
        _ => errors.push(restart.not_supported(&["OnFailure", "Never"])),
    }
}

fn indexes(spec: &Field, errors: &mut ErrorList) {
    let (completions, parallelism) = (spec.get("completions"), spec.get("parallelism"));
    let failed = spec.get("maxFailedIndexes");
    let at_most = |field: &Field, most: i64, when: &str| {
        let is_over = field.int().is_some_and(|number| number > most);
        is_over.then(|| field.invalid(format!("must be less than or equal to {most}{when}")))
    };
    if !completions.is_set() {
        errors.push(completions.required("when completion mode is Indexed"));
    }
    errors.extend(at_most(&parallelism, INDEXED_PARALLELISM_MAX, " when completion mode is Indexed"));
    if completions.int().is_some_and(|all| failed.int().is_some_and(|failed| failed > all)) {
        errors.push(failed.invalid("must be less than or equal to completions"));
    }
    errors.extend(at_most(&failed, INDEXED_PARALLELISM_MAX, ""));
    if spec.get("backoffLimitPerIndex").is_set() && completions.int().is_some_and(|all| all > MANY_COMPLETIONS) {
        if !failed.is_set() {
            errors.push(failed.required(&format!("must be specified when completions is above {MANY_COMPLETIONS}")));
        }
        let when = format!(" when completions are above {MANY_COMPLETIONS} and used with backoff limit per index");
        errors.extend(at_most(&parallelism, PARALLELISM_MAX, &when));
        errors.extend(at_most(&failed, FAILED_INDEXES_MAX, &when));
    }
}

/// A text that is one of these; upstream lists them when it is missing.
fn one_of(field: &Field, supported: &[&str], errors: &mut ErrorList) {
    if field.is_empty() {
        let all: Vec<String> = supported.iter().map(|value| format!("{value:?}")).collect();
        errors.push(field.required(&format!("valid values: [{}]", all.join(" "))));
    } else {
        field.check_one_of(errors, supported);
    }
}

fn failure_policy(spec: &Field, errors: &mut ErrorList) {
    let rules = spec.get("podFailurePolicy.rules");
    if rules.list().len() > RULES_MAX {
        errors.push(FieldError::too_many(rules.to_string(), rules.list().len(), RULES_MAX));
    }
    let lists = [spec.get("template.spec.containers"), spec.get("template.spec.initContainers")];
    let containers: BTreeSet<&str> =
        lists.iter().flat_map(|list| list.list()).filter_map(|container| container["name"].as_str()).gather();
    for rule in rules.items() {
        let (action, codes, conditions) = (rule.get("action"), rule.get("onExitCodes"), rule.get("onPodConditions"));
        if action.text() == "FailIndex" {
            if !spec.get("backoffLimitPerIndex").is_set() {
                errors.push(action.invalid("requires the backoffLimitPerIndex to be set"));
            }
        } else {
            one_of(&action, &["Count", "FailIndex", "FailJob", "Ignore"], errors);
        }
        if codes.is_set() {
            exit_codes(&codes, &containers, errors);
        }
        if conditions.list().len() > RULES_MAX {
            errors.push(FieldError::too_many(conditions.to_string(), conditions.list().len(), RULES_MAX));
        }
        for pattern in conditions.items() {
            pattern.get("type").check(errors, names::qualified_name);
            one_of(&pattern.get("status"), &["False", "True", "Unknown"], errors);
        }
        let why = match (codes.is_set(), conditions.is_empty()) {
            (true, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        errors.push(FieldError::invalid_without_value(rule.to_string(), why));
    }
}

fn exit_codes(codes: &Field, containers: &BTreeSet<&str>, errors: &mut ErrorList) {
    let (operator, container, values) = (codes.get("operator"), codes.get("containerName"), codes.get("values"));
    one_of(&operator, &["In", "NotIn"], errors);
    if container.is_set() && !containers.contains(container.text()) {
        errors.push(container.invalid("must be one of the container or initContainer names in the pod template"));
    }
    if values.is_empty() {
        errors.push(values.invalid("at least one value is required"));
    } else if values.list().len() > EXIT_CODES_MAX {
        errors.push(FieldError::too_many(values.to_string(), values.list().len(), EXIT_CODES_MAX));
    }
    let mut seen = BTreeSet::new();
    for code in values.items() {
        if operator.text() == "In" && code.int() == Some(0) {
            errors.push(code.invalid("must not be 0 for the In operator"));
        }
        if !seen.insert(code.int()) {
            errors.push(code.duplicate());
        }
    }
    if !values.list().is_sorted_by_key(Value::as_i64) {
        errors.push(values.invalid("must be ordered"));
    }
}

fn success_policy(spec: &Field, errors: &mut ErrorList) {
    let (rules, completions) = (spec.get("successPolicy.rules"), spec.get("completions").int().unwrap_or(0));
    if rules.is_empty() {
        errors.push(rules.required("at least one rules must be specified when the successPolicy is specified"));
    }
    if rules.list().len() > RULES_MAX {
        errors.push(FieldError::too_many(rules.to_string(), rules.list().len(), RULES_MAX));
    }
    for rule in rules.items() {
        let (count, indexes) = (rule.get("succeededCount"), rule.get("succeededIndexes"));
        if !count.is_set() && !indexes.is_set() {
            errors.push(rule.required("at least one of succeededCount or succeededIndexes must be specified"));
        }
        if indexes.text().len() > SUCCEEDED_INDEXES_MAX {
            errors.push(FieldError::too_long(indexes.to_string(), SUCCEEDED_INDEXES_MAX));
        }
        let named = count_indexes(indexes.text(), completions);
        if let Err(why) = &named {
            errors.push(indexes.invalid(format!("error parsing succeededIndexes: {why}")));
        }
        count.check_not_negative(errors);
        let mut at_most = |most: i64, of: &str| {
            if count.int().is_some_and(|count| count > most) {
                errors.push(count.invalid(format!("must be less than or equal to {most} (the number of {of})")));
            }
        };
        at_most(completions, "specified completions");
        if indexes.is_set() {
            at_most(named.unwrap_or(0), "indexes in the specified succeededIndexes field");
        }
    }
}

/// How many indexes a list such as `1,3-5` names.
fn count_indexes(list: &str, completions: i64) -> Result<i64, String> {
    Ok(index_ranges(list, completions)?.iter().map(|(first, last)| last - first + 1).sum())
}

/// The first and last index of each part of such a list.
fn index_ranges(list: &str, completions: i64) -> Result<Vec<(i64, i64)>, String> {
    let mut ranges: Vec<(i64, i64)> = Vec::new();
    for part in list.split(',').filter(|_| !list.is_empty()) {
        let number = |text: &str| {
            let number =
                text.parse::<i64>().map_err(|_| format!("cannot convert string to integer for index: {text:?}"))?;
            if number >= completions { Err(format!("too large index: {text:?}")) } else { Ok(number) }
        };
        let limits: Vec<&str> = part.split('-').collect();
        let (first, end) = match limits.as_slice() {
            [one] => (number(one)?, number(one)?),
            [first, end] => (number(first)?, number(end)?),
            _ => {
                return Err(format!(
                    "the fragment {part:?} violates the requirement that an index interval can have at most two parts separated by '-'"
                ));
            }
        };
        if first > end {
            return Err(format!("non-increasing order, previous: {first}, current: {end}"));
        }
        if let Some((_, last)) = ranges.last().filter(|(_, last)| *last >= first) {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        ranges.push((first, end));
    }
    Ok(ranges)
}

/// What is over stays over.
fn job_status(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = Field::new(&new["status"], "status");
    ["active", "succeeded", "failed", "ready", "terminating"]
        .iter()
        .for_each(|key| status.get(key).check_not_negative(&mut errors));
    let is = |kind: &str| conditions::is_true_json(new, kind);
    let mut refuse = |why: String| errors.push(FieldError::invalid_without_value("status.conditions", why));
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if conditions::is_true_json(old, kind) && !is(kind) {
            refuse(format!("cannot disable the terminal {kind}=True condition"));
        }
    }
    if is("Complete") && is("Failed") {
        refuse("cannot set Complete=True and Failed=true conditions".to_owned());
    }
    errors
}

fn cron_job(spec: &Field, old: Option<&Field>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (schedule, zone) = (spec.get("schedule"), spec.get("timeZone"));
    if schedule.is_empty() {
        errors.push(schedule.required(""));
    } else {
        let text = schedule.text();
        let zoned = text.starts_with("TZ=") || text.starts_with("CRON_TZ=");
        if let Some(error) = Schedule::parse(text, TimeZone::UTC).err().filter(|_| !zoned) {
            errors.push(schedule.invalid(error.to_string()));
        }
        let had_zone = old.is_some_and(|old| old.get("schedule").text().contains("TZ"));
        if text.contains("TZ") && !had_zone {
            errors.push(schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead"));
        } else if text.contains("TZ") && zone.is_set() {
            errors.push(schedule.invalid("cannot use both timeZone field and TZ or CRON_TZ in schedule"));
        }
    }
    spec.get("startingDeadlineSeconds").check_not_negative(&mut errors);
    if zone.is_set() && old.is_none_or(|old| old.get("timeZone").value != zone.value) {
        errors.extend(zone_fault(zone.text()).map(|why| zone.invalid(why)));
    }
    spec.get("concurrencyPolicy").check_required_one_of(&mut errors, &["Allow", "Forbid", "Replace"]);
    let template = spec.get("jobTemplate.spec");
    self::spec(&template, &mut errors);
    if template.get("selector").is_set() {
        errors.push(template.get("selector").invalid("`selector` will be auto-generated"));
    }
    if template.get("manualSelector").truth() {
        let at = template.get("manualSelector").to_string();
        errors.push(FieldError::not_supported(at, true, &["nil", "false"]));
    }
    spec.get("successfulJobsHistoryLimit").check_not_negative(&mut errors);
    spec.get("failedJobsHistoryLimit").check_not_negative(&mut errors);
    declarative::missing_last(errors, &["spec.schedule"])
}

fn zone_fault(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("timeZone must be nil or non-empty string".to_owned());
    }
    if name.eq_ignore_ascii_case("local") {
        return Some("timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".to_owned());
    }
    Some(timezone::load(name).err()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(more: Value) -> Vec<String> {
        let pod = json!({"terminationGracePeriodSeconds": 30, "restartPolicy": "Never", "dnsPolicy": "ClusterFirst",
            "containers": [{"name": "c", "image": "i", "imagePullPolicy": "Always", "terminationMessagePolicy": "File"}]});
        let mut job = json!({"metadata": {"name": "j", "uid": "u"}, "spec": {"template": {"spec": pod}}});
        job["spec"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        generate_selector(&mut job);
        self::job(&job).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_job_selects_its_own_pods() {
        assert!(texts(json!({})).is_empty());
        let foreign = json!({"selector": {"matchLabels": {"app": "x"}}});
        assert!(texts(foreign).iter().any(|text| text.ends_with("`selector` not auto-generated")));
    }

    #[test]
    fn policies_speak_of_what_there_is() {
        let rule = |rule: Value| texts(json!({"podFailurePolicy": {"rules": [rule]}}));
        assert!(
            rule(json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}))
                .is_empty()
        );
        let codes = json!({"operator": "In", "values": [2, 1], "containerName": "d"});
        let faults = rule(json!({"action": "FailJob", "onExitCodes": codes}));
        assert!(
            faults[0].contains("must be one of the container") && faults[1].ends_with("must be ordered"),
            "{faults:?}"
        );
        assert_eq!(
            rule(json!({"action": "Count"}))[0],
            "spec.podFailurePolicy.rules[0]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required"
        );
        assert_eq!(count_indexes("1,3-5", 6), Ok(4));
        assert_eq!(count_indexes("3,1", 6), Err("non-increasing order, previous: 3, current: 1".to_owned()));
    }
}
