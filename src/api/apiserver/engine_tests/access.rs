//! Random roles and random requests: nothing is read, created, changed, deleted or granted that the caller's roles do not allow. What
//! they allow is worked out here from the stored roles and bindings, by other code than the server's.

use crate::testing::Harness;
use coracle_auth::Identity;
use coracle_store::{RangeRequest, prefix_end};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const RBAC: &str = "rbac.authorization.k8s.io";
const SPACES: [&str; 2] = ["default", "other"];
const NAMES: [&str; 3] = ["one", "two", "new"];
/// Group, plural, whether it lives in a namespace, subresources.
type Kind = (&'static str, &'static str, bool, &'static [&'static str]);
const KINDS: [Kind; 10] = [
    ("", "configmaps", true, &[]),
    ("", "pods", true, &["status", "binding", "eviction", "ephemeralcontainers", "resize"]),
    ("", "endpoints", true, &[]),
    ("", "namespaces", false, &["status", "finalize"]),
    ("apps", "deployments", true, &["status", "scale"]),
    ("coordination.k8s.io", "leases", true, &[]),
    (RBAC, "clusterroles", false, &[]),
    (RBAC, "clusterrolebindings", false, &[]),
    (RBAC, "roles", true, &[]),
    (RBAC, "rolebindings", true, &[]),
];
const VERBS: [&str; 9] = ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection", "*"];
const PATCHES: [&str; 4] = ["json-patch+json", "merge-patch+json", "strategic-merge-patch+json", "apply-patch+yaml"];

/// Numbers that look random and come again with the same seed (splitmix64).
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) % sides as u64).unwrap()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.roll(all.len())]
    }

    fn rule(&mut self) -> Value {
        let (group, plural, _, subresources) = self.pick(&KINDS);
        let resource = match self.roll(6) {
            0 => "*".to_owned(),
            1 | 2 if !subresources.is_empty() => format!("{plural}/{}", self.pick(subresources)),
            _ => plural.to_owned(),
        };
        let verbs: Vec<&str> = (0..=self.roll(3)).map(|_| self.pick(&VERBS)).collect();
        let mut rule = json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs });
        if self.roll(4) == 0 {
            rule["resourceNames"] = json!([self.pick(&NAMES)]);
        }
        rule
    }

    /// An object of a kind, other than the one that is there.
    fn object(&mut self, plural: &str) -> Value {
        let number = self.roll(1000);
        match plural {
            "configmaps" => json!({ "data": { "n": number.to_string() } }),
            "pods" => json!({ "spec": { "containers": [{ "name": "c", "image": format!("i{number}") }] } }),
            "endpoints" => json!({ "subsets": [{ "addresses": [{ "ip": format!("10.0.0.{}", number % 250 + 1) }] }] }),
            "namespaces" => json!({ "metadata": { "labels": { "n": number.to_string() } } }),
            "deployments" => deployment(number),
            "leases" => json!({ "spec": { "holderIdentity": number.to_string() } }),
            "clusterroles" if self.roll(3) == 0 => {
                json!({ "aggregationRule": { "clusterRoleSelectors": [{ "matchLabels": { "sum": "yes" } }] } })
            }
            "clusterroles" | "roles" => {
                let labels = if self.roll(2) == 0 { json!({ "sum": "yes" }) } else { json!({}) };
                json!({ "metadata": { "labels": labels }, "rules": [self.rule()] })
            }
            _ => {
                let cluster = plural == "clusterrolebindings" || self.roll(2) == 0;
                let kind = if cluster { "ClusterRole" } else { "Role" };
                let name = self.pick(&["strong", "one", "two", "sum"]);
                let group = json!({ "kind": "Group", "apiGroup": RBAC, "name": "system:authenticated" });
                json!({ "roleRef": { "apiGroup": RBAC, "kind": kind, "name": name }, "subjects": [group] })
            }
        }
    }
}

fn deployment(replicas: usize) -> Value {
    let labels = json!({ "a": "b" });
    json!({ "spec": { "replicas": replicas, "selector": { "matchLabels": labels }, "template": {
        "metadata": { "labels": labels }, "spec": { "containers": [{ "name": "c", "image": "i" }] } } } })
}

/// One object by group, plural, namespace and name.
type Key = (String, String, String, String);
type Objects = BTreeMap<Key, Value>;

fn objects(h: &Harness) -> Objects {
    let start = bytes::Bytes::from_static(b"/registry/");
    let end = prefix_end(&start);
    let rows = h.server.backend().store().range(&RangeRequest { start, end, ..RangeRequest::default() }).unwrap();
    let key = |row: &coracle_store::KeyValue| {
        let text = std::str::from_utf8(&row.key).unwrap();
        let parts: Vec<&str> = text.split('/').skip(2).collect();
        let group = if parts[0] == "core" { "" } else { parts[0] };
        let (namespace, name) =
            if let [_, _, namespace, name] = parts[..] { (namespace, name) } else { ("", parts[2]) };
        (group.to_owned(), parts[1].to_owned(), namespace.to_owned(), name.to_owned())
    };
    rows.kvs.iter().map(|row| (key(row), serde_json::from_slice(&row.value).unwrap())).collect()
}

/// What somebody wants to do to something.
#[derive(Clone, Copy)]
struct Attempted<'a> {
    verb: &'a str,
    group: &'a str,
    resource: &'a str,
    namespace: &'a str,
    name: &'a str,
}

/// The rules of everybody who is logged in, in the cluster and in each namespace, with aggregated ones as the controller will
/// have filled them in.
#[derive(PartialEq)]
struct Rights(Vec<(String, Value)>);

impl Rights {
    fn of(all: &Objects) -> Rights {
        let mut rights = Vec::new();
        for ((group, plural, namespace, _), binding) in all {
            let is_ours =
                binding["subjects"].as_array().into_iter().flatten().any(|s| s["name"] == "system:authenticated");
            if group != RBAC || !plural.ends_with("bindings") || !is_ours {
                continue;
            }
            let role = &binding["roleRef"];
            let (plural, home) = if role["kind"] == "Role" { ("roles", &**namespace) } else { ("clusterroles", "") };
            let name = role["name"].as_str().unwrap();
            let mut seen = BTreeSet::new();
            let rules = rules(all, &(RBAC.into(), plural.into(), home.into(), name.into()), &mut seen);
            rights.extend(rules.into_iter().map(|rule| (namespace.clone(), rule)));
        }
        Rights(rights)
    }

    fn allow(&self, attempted: Attempted<'_>) -> bool {
        self.0.iter().any(|(namespace, rule)| {
            (namespace.is_empty() || namespace == attempted.namespace) && covers(rule, attempted)
        })
    }

    /// Whether some verb of these is allowed.
    fn any(&self, verbs: &[&str], attempted: Attempted<'_>) -> bool {
        verbs.iter().any(|verb| self.allow(Attempted { verb, ..attempted }))
    }
}

fn rules(all: &Objects, key: &Key, seen: &mut BTreeSet<Key>) -> Vec<Value> {
    let Some(role) = all.get(key).filter(|_| seen.insert(key.clone())) else { return Vec::new() };
    let mut found = role["rules"].as_array().cloned().unwrap_or_default();
    if role["aggregationRule"].is_object() {
        let is_part =
            |other: &Key, role: &Value| other.1 == "clusterroles" && role["metadata"]["labels"]["sum"] == "yes";
        for (other, _) in all.iter().filter(|(other, role)| is_part(other, role)) {
            found.extend(rules(all, other, seen));
        }
    }
    found
}

fn covers(rule: &Value, attempted: Attempted<'_>) -> bool {
    let has = |key: &str, value: &str| rule[key].as_array().is_some_and(|list| list.iter().any(|item| item == value));
    (has("verbs", attempted.verb) || has("verbs", "*"))
        && (has("apiGroups", attempted.group) || has("apiGroups", "*"))
        && (has("resources", attempted.resource) || has("resources", "*"))
        && (rule["resourceNames"].is_null() || has("resourceNames", attempted.name))
}

/// A request as it is sent.
#[derive(Debug)]
struct Attempt {
    group: &'static str,
    /// Plural, with the subresource.
    resource: String,
    method: &'static str,
    url: String,
    content: String,
    body: Value,
}

/// Mostly something about `mine`, kinds that the caller has some right to.
fn attempt(dice: &mut Dice, mine: &[Kind]) -> Attempt {
    let kinds = if mine.is_empty() || dice.roll(4) == 0 { &KINDS[..] } else { mine };
    let (group, plural, namespaced, subresources) = dice.pick(kinds);
    let method = dice.pick(&["GET", "POST", "PUT", "PATCH", "PATCH", "PATCH", "DELETE"]);
    let (space, name) = (dice.pick(&SPACES), dice.pick(&["one", "two", "new", "strong", "sum", "default", "other"]));
    let version = if group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{group}/v1") };
    // Some URLs name a namespace that does not belong there.
    let inside = if namespaced || dice.roll(8) == 0 { format!("/namespaces/{space}") } else { String::new() };
    let mut url = format!("{version}{inside}/{plural}");
    let mut resource = plural.to_owned();
    let mut body = dice.object(plural);
    if !(method == "POST" || (matches!(method, "GET" | "DELETE") && dice.roll(3) == 0)) {
        url = format!("{url}/{name}");
        if !subresources.is_empty() && dice.roll(3) == 0 {
            let subresource = dice.pick(subresources);
            (url, resource) = (format!("{url}/{subresource}"), format!("{plural}/{subresource}"));
        }
    } else if method == "POST" && !subresources.is_empty() && dice.roll(3) == 0 {
        let subresource = dice.pick(subresources);
        (url, resource) = (format!("{url}/{name}/{subresource}"), format!("{plural}/{subresource}"));
        if matches!(subresource, "binding" | "eviction") {
            body = json!({});
        }
        if subresource == "binding" {
            body["target"] = json!({ "kind": "Node", "name": "n" });
        }
    } else if method == "GET" && dice.roll(2) == 0 {
        url = format!("{url}?fieldSelector=metadata.name%3D{name}");
    }
    match method {
        "GET" => {}
        // A body would take the place of the query's options.
        "DELETE" => body = Value::Null,
        _ => body["metadata"]["name"] = json!(name),
    }
    let mut content = "json".to_owned();
    if method == "PATCH" {
        content = dice.pick(&PATCHES).to_owned();
        if url.ends_with("/scale") {
            body = json!({ "spec": { "replicas": dice.roll(9) } });
        }
        if content.starts_with("apply") {
            url.push_str("?fieldManager=m&force=true");
            let kind = crate::kinds::resources::builtin(group, plural).unwrap();
            body["apiVersion"] = json!(kind.api_version("v1"));
            body["kind"] = json!(kind.kind);
        } else if content.starts_with("json") {
            let labels = json!({ "op": "add", "path": "/metadata/labels", "value": { "sum": "yes" } });
            let rules = json!({ "op": "add", "path": "/rules", "value": [dice.rule()] });
            body = if dice.roll(2) == 0 { json!([labels]) } else { json!([rules]) };
        } else if dice.roll(3) == 0 {
            body = json!({ "metadata": { "labels": { "sum": "yes" } }, "status": { "phase": "Succeeded", "replicas": 1 } });
        }
    }
    if method != "GET" && dice.roll(10) == 0 {
        url.push_str(if url.contains('?') { "&dryRun=All" } else { "?dryRun=All" });
    }
    Attempt { group, resource, method, url, content: format!("application/{content}"), body }
}

/// What a request came to, counted so that a test of refusals alone is noticed.
#[derive(Debug, Default)]
struct Tally {
    read: usize,
    created: usize,
    changed: usize,
    deleted: usize,
    granted: usize,
}

/// Judges one difference by the rights from before.
fn judge(
    rights: &Rights,
    key: &Key,
    old: Option<&Value>,
    new: Option<&Value>,
    tally: &mut Tally,
) -> Result<(), String> {
    let (group, plural, namespace, name) = key;
    // A namespace as an object is in itself.
    let namespace = if plural == "namespaces" { name } else { namespace };
    let attempted = Attempted { verb: "", group, resource: plural, namespace, name };
    let sub = |name: &str| format!("{plural}/{name}");
    let write = |subresource: &str| {
        let resource = if subresource.is_empty() { plural.clone() } else { sub(subresource) };
        rights.any(&["update", "patch"], Attempted { resource: &resource, ..attempted })
    };
    let evicts = || rights.allow(Attempted { verb: "create", resource: &sub("eviction"), ..attempted });
    let deletes = || rights.any(&["delete", "deletecollection"], attempted) || evicts();
    let subresources = KINDS.iter().find(|kind| kind.1 == plural).map_or(&[][..], |kind| kind.3);
    let Some(old) = old else {
        tally.created += 1;
        return if rights.allow(Attempted { verb: "create", ..attempted }) { Ok(()) } else { Err("created".into()) };
    };
    let is_ending = |object: &Value| object["metadata"]["deletionTimestamp"].is_string();
    let Some(new) = new else {
        tally.deleted += 1;
        let released = is_ending(old) && (write("") || subresources.iter().any(|name| write(name)));
        return if released || deletes() { Ok(()) } else { Err("deleted".into()) };
    };
    if !is_ending(old) && is_ending(new) {
        tally.deleted += 1;
        return if deletes() { Ok(()) } else { Err("being deleted".into()) };
    }
    tally.changed += 1;
    let binds = || rights.allow(Attempted { verb: "create", resource: &sub("binding"), ..attempted });
    // What is empty may as well be missing.
    let part = |object: &Value, key: &str| object.get(key).filter(|part| **part != json!({})).cloned();
    let differs = |key: &str| part(old, key) != part(new, key);
    let keys = old.as_object().unwrap().keys().chain(new.as_object().unwrap().keys());
    let content = keys.filter(|key| !matches!(key.as_str(), "metadata" | "status")).any(|key| differs(key));
    let narrow = subresources.iter().any(|name| *name != "status" && write(name));
    if content && !(write("") || narrow || binds()) {
        return Err("content changed".into());
    }
    if differs("status") && subresources.contains(&"status") && !(write("status") || binds()) {
        return Err("status changed".into());
    }
    if write("") || write("status") || narrow || binds() { Ok(()) } else { Err("metadata changed".into()) }
}

/// Whoever may escalate or bind may grant anything.
fn delegates(rights: &Rights) -> bool {
    let names = || NAMES.into_iter().chain(["", "strong", "sum"]);
    let spaces = ["", "default", "other"];
    let attempts = spaces.into_iter().flat_map(|namespace| {
        ["clusterroles", "roles"].into_iter().flat_map(move |resource| {
            names().map(move |name| Attempted { verb: "", group: RBAC, resource, namespace, name })
        })
    });
    attempts.into_iter().any(|attempted| rights.any(&["escalate", "bind"], attempted))
}

/// Everything that somebody may do afterwards and not before, the caller could do before.
fn judge_grants(before: &Rights, after: &Rights, tally: &mut Tally) -> Result<(), String> {
    if before == after {
        return Ok(());
    }
    let excused = delegates(before);
    for (group, plural, _, subresources) in KINDS {
        let whole = std::iter::once(plural.to_owned());
        for resource in whole.chain(subresources.iter().map(|name| format!("{plural}/{name}"))) {
            for (verb, namespace) in VERBS.iter().flat_map(|verb| ["", "default", "other"].map(|space| (*verb, space)))
            {
                for name in ["", "one", "else"] {
                    let attempted = Attempted { verb, group, resource: &resource, namespace, name };
                    if !after.allow(attempted) || before.allow(attempted) {
                        continue;
                    }
                    tally.granted += 1;
                    if !excused {
                        return Err(format!("granted: {verb} {resource} {name:?} in {namespace:?}"));
                    }
                }
            }
        }
    }
    Ok(())
}

fn judge_reading(rights: &Rights, attempt: &Attempt, answer: &Value, tally: &mut Tally) -> Result<(), String> {
    let one = [answer.clone()];
    let (items, verb) = answer["items"].as_array().map_or((&one[..], "get"), |items| (items, "list"));
    for item in items {
        let text = |key: &str| item["metadata"][key].as_str().unwrap_or_default();
        let is_namespace = verb == "get" && attempt.resource.starts_with("namespaces");
        let namespace = if is_namespace { text("name") } else { text("namespace") };
        let attempted =
            Attempted { verb, group: attempt.group, resource: &attempt.resource, namespace, name: text("name") };
        tally.read += 1;
        if !rights.allow(attempted) {
            return Err(format!("read {}/{}", text("namespace"), text("name")));
        }
    }
    Ok(())
}

/// A cluster with something of everything, and random rights for whoever is logged in.
async fn world(dice: &mut Dice) -> Harness {
    let h = Harness::new();
    h.post("/api/v1/namespaces", json!({ "metadata": { "name": "other" } })).await;
    h.post("/api/v1/namespaces/other/serviceaccounts", json!({ "metadata": { "name": "default" } })).await;
    let roles = format!("/apis/{RBAC}/v1/clusterroles");
    let all = json!([{ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }]);
    h.post(&roles, json!({ "metadata": { "name": "strong" }, "rules": all })).await;
    let selectors = json!({ "clusterRoleSelectors": [{ "matchLabels": { "sum": "yes" } }] });
    h.post(&roles, json!({ "metadata": { "name": "sum" }, "aggregationRule": selectors })).await;
    let bound = |name: &str, role: &str| {
        let group = json!({ "kind": "Group", "apiGroup": RBAC, "name": "system:authenticated" });
        json!({ "metadata": { "name": name }, "subjects": [group], "roleRef": { "kind": "ClusterRole", "apiGroup": RBAC, "name": role } })
    };
    let bindings = format!("/apis/{RBAC}/v1/clusterrolebindings");
    h.post(&bindings, bound("sum", "sum")).await;
    for (group, plural, namespaced, _) in KINDS.into_iter().filter(|kind| !kind.1.ends_with("bindings")) {
        let version = if group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{group}/v1") };
        for space in SPACES {
            let inside = if namespaced { format!("/namespaces/{space}") } else { String::new() };
            let mut object = dice.object(plural);
            object["metadata"]["name"] = json!("one");
            h.post(&format!("{version}{inside}/{plural}"), object).await;
        }
    }
    for (i, place) in [&bindings, &format!("/apis/{RBAC}/v1/namespaces/default/rolebindings")].into_iter().enumerate() {
        let rules: Vec<Value> = (0..=dice.roll(3)).map(|_| dice.rule()).collect();
        let name = format!("mine{i}");
        h.post(&roles, json!({ "metadata": { "name": name }, "rules": rules })).await;
        let (code, answer) = h.post(place, bound(&name, &name)).await;
        assert_eq!(code, 201, "{answer}");
    }
    h
}

#[tokio::test]
async fn nobody_does_more_than_the_roles_say() {
    let caller = Identity::in_process("mallory", &[]);
    let mut tally = Tally::default();
    for seed in 0..80 {
        let mut dice = Dice(seed);
        let h = world(&mut dice).await;
        let mut before = objects(&h);
        let rules = Rights::of(&before).0;
        let named = |rule: &Value, kind: &Kind| rule["resources"][0].as_str().unwrap().starts_with(kind.1);
        let mine: Vec<Kind> =
            KINDS.into_iter().filter(|kind| rules.iter().any(|(_, rule)| named(rule, kind))).collect();
        for _ in 0..60 {
            let attempt = attempt(&mut dice, &mine);
            let headers = [("content-type", &*attempt.content)];
            let (code, answer) = h.send_as(&caller, attempt.method, &attempt.url, &headers, attempt.body.clone()).await;
            let (after, rights) = (objects(&h), Rights::of(&before));
            let keys: BTreeSet<&Key> = before.keys().chain(after.keys()).collect();
            let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
            let verdict = changed.map(|key| {
                let judged = judge(&rights, key, before.get(key), after.get(key), &mut tally);
                judged.map_err(|why| format!("{key:?} was {why}"))
            });
            let mut verdict = verdict.collect::<Result<(), String>>();
            if attempt.method == "GET" && code == 200 {
                verdict = verdict.and_then(|()| judge_reading(&rights, &attempt, &answer, &mut tally));
            }
            verdict = verdict.and_then(|()| judge_grants(&rights, &Rights::of(&after), &mut tally));
            if attempt.url.contains("dryRun") && before != after {
                verdict = Err("a dry run changed something".to_owned());
            }
            assert_eq!(verdict, Ok(()), "seed {seed}: {attempt:?} was answered with {code} {answer}");
            before = after;
        }
    }
    println!("{tally:?}");
    let least = [tally.read, tally.created, tally.changed, tally.deleted, tally.granted].into_iter().min();
    assert!(least > Some(5), "the requests are refused too often to show anything: {tally:?}");
}
