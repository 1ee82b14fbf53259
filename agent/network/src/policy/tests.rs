//! What needs no kernel. Tests with packets are in `crate::tests::policy`.

use std::collections::BTreeSet;

use coracle_apimachinery::client::testing::scripted;
use coracle_apimachinery::client::watch::{Event, RawObject};
use serde_json::{Value, json};

use super::objects::Objects;
use super::ruleset::Ruleset;
use super::testing::{namespace, pod, policy, yaml};
use super::*;
use crate::mailbox::mailbox;

fn attachment(namespace: &str, name: &str, ip: &str) -> Attachment {
    let uid = format!("uid-{namespace}-{name}");
    let known = json!({ "uid": uid, "namespace": namespace, "name": name, "ips": [ip], "link": name, "labels": { "app": name } });
    serde_json::from_value(known).unwrap()
}

/// A node with the pod `n/db`.
struct Node {
    config: NetworkConfig,
    objects: Objects,
    _folder: tempfile::TempDir,
}

impl Node {
    fn with_policy(spec: Value) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = crate::tests::config("0", "me", folder.path());
        let mut objects = Objects::load(&config, &[attachment("n", "db", "10.42.0.2")]);
        objects.take(Source::Policies, Event::Applied(policy("n/p", spec)));
        Self { config, objects, _folder: folder }
    }

    fn report(&mut self, key: &str, labels: &str, ip: &str) -> RawObject {
        let object = pod(key, yaml(labels), "other", &[ip.parse().unwrap()]);
        self.objects.take(Source::Pods, Event::Applied(object.clone()));
        object
    }

    fn plan(&mut self) -> (Ruleset, BTreeSet<String>) {
        self.objects.refresh();
        let planned = plan::plan(&self.config, &self.objects.policies, &self.objects.directory, &mut |_| Vec::new());
        self.objects.directory.track(planned.0.groups.clone());
        planned
    }

    fn peers(&mut self) -> Vec<String> {
        self.plan().0.groups.values().flat_map(|group| group.members.iter()).map(|(ip, ..)| ip.to_string()).collect()
    }

    fn isolated(&mut self) -> usize {
        self.plan().0.sets["ingress-isolated"].elements.len()
    }
}

#[test]
fn a_reused_address_has_the_rights_of_its_new_pod_while_the_old_one_still_reports_it() {
    let mut node = Node::with_policy(yaml("ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]"));
    node.report("n/was-here", "app: web", "10.42.0.3");
    let mut old = node.report("n/was-there", "app: web", "10.42.1.3");
    assert_eq!(node.peers(), ["10.42.0.3", "10.42.1.3"]);
    let mut deleting: Value = serde_json::from_slice(&old.json).unwrap();
    deleting["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    old.json = deleting.to_string().into();
    node.report("n/new", "app: other", "10.42.1.3");
    node.objects.take(Source::Pods, Event::Applied(old));
    node.objects.directory.attach(&attachment("n", "other", "10.42.0.3"));
    assert_eq!(node.peers(), [""; 0]);
    assert!(node.objects.directory.released.contains(&"10.42.1.3".parse().unwrap()), "its connections end");
}

#[test]
fn a_namespace_matches_a_negative_selector_only_when_its_labels_are_known() {
    let from = "{namespaceSelector: {matchExpressions: [{key: untrusted, operator: DoesNotExist}]}}";
    let mut node = Node::with_policy(yaml(&format!("ingress: [{{from: [{from}]}}]")));
    node.report("m/a", "", "10.42.1.2");
    assert_eq!(node.peers(), [""; 0]);
    for (labels, peers) in [("", 1), ("untrusted: x", 0)] {
        node.objects.take(Source::Namespaces, Event::Applied(namespace("m", yaml(labels))));
        assert_eq!(node.peers().len(), peers);
    }
    node.report("m/b", "", "10.42.1.3");
    assert_eq!(node.objects.refresh(), directory::Change::Nothing, "no rule selects it");
}

#[test]
fn a_pod_that_outlives_its_object_stays_isolated() {
    let mut node = Node::with_policy(yaml("podSelector: {matchLabels: {state: quarantine}}, ingress: []"));
    assert_eq!(node.isolated(), 0);
    let object = node.report("n/db", "state: quarantine", "10.42.0.2");
    assert_eq!(node.isolated(), 1);
    node.objects.take(Source::Pods, Event::Deleted(object));
    assert_eq!(node.isolated(), 1);
}

#[test]
fn what_is_not_understood_allows_nothing() {
    let rules = "{from: [{}]}, {ports: [{protocol: ICMP}]}, {from: [{ipBlock: {cidr: 10.0.0.0/8, except: [x]}}]}";
    let mut node = Node::with_policy(yaml(&format!("ingress: [{rules}]")));
    assert_eq!(node.plan().0.chains["ingress/n/p"].rules, []);
    assert_eq!(node.isolated(), 1);
}

#[test]
fn a_namespace_over_its_budget_stays_isolated_and_does_not_affect_others() {
    let mut node = Node::with_policy(json!({ "ingress": vec![json!({}); 30_000] }));
    node.objects.directory.attach(&attachment("o", "web", "10.42.0.3"));
    node.objects.take(Source::Policies, Event::Applied(policy("o/p", yaml("ingress: [{}]"))));
    let (ruleset, over_budget) = node.plan();
    assert_eq!(over_budget, ["n".to_owned()].into());
    assert_eq!(["ingress/n/p", "ingress/o/p"].map(|chain| ruleset.chains[chain].rules.len()), [20_000, 1]);
    assert_eq!(node.isolated(), 2);
}

#[test]
fn a_namespace_whose_planning_is_ended_stays_isolated_until_its_policies_change() {
    let mut node = Node::with_policy(yaml("ingress: [{}]"));
    node.objects.directory.attach(&attachment("costly", "web", "10.42.0.3"));
    node.objects
        .take(Source::Policies, Event::Applied(policy("costly/p", yaml("ingress: [{from: [{podSelector: {}}]}]"))));
    node.objects.refresh();
    let (ruleset, over_budget) = plan::plan(&node.config, &node.objects.policies, &node.objects.directory, &mut |_| {
        coracle_tasks::budget::count(1 << 30);
        Vec::new()
    });
    assert_eq!(over_budget, ["costly".to_owned()].into());
    assert_eq!(["ingress/costly/p", "ingress/n/p"].map(|chain| ruleset.chains.contains_key(chain)), [false, true]);
    assert_eq!(ruleset.sets["ingress-isolated"].elements.len(), 2);
    node.objects.take(Source::Policies, Event::Applied(policy("costly/p", yaml("ingress: [{}]"))));
    assert!(node.plan().0.chains.contains_key("ingress/costly/p"));
}

#[test]
fn peers_times_pods_count_towards_the_budget() {
    for (peers, is_over) in [(15_000, false), (20_000, true)] {
        // Each peer is as long as a short selector, with the namespace.
        let peer = json!({ "podSelector": { "matchLabels": { "app": "a".repeat(21) } } });
        let mut node = Node::with_policy(json!({ "ingress": [{ "from": vec![peer; peers] }] }));
        for n in 0..2_400 {
            node.report(&format!("o/p{n}"), "", &format!("10.42.{}.{}", 1 + n / 200, 2 + n % 200));
        }
        let (ruleset, over_budget) = node.plan();
        assert_eq!((!over_budget.is_empty(), ruleset.groups.is_empty()), (is_over, is_over));
        assert_eq!(node.isolated(), 1);
    }
}

fn list(items: Value) -> (u16, String) {
    (200, json!({ "metadata": { "resourceVersion": "9" }, "items": items }).to_string())
}

#[tokio::test(start_paused = true)]
async fn pods_are_watched_only_while_there_is_a_policy() {
    for (items, expected) in [(json!([]), false), (json!([{ "metadata": { "name": "p" } }]), true)] {
        let (client, requests) = scripted(vec![list(items)]);
        let (worker, progress) = (mailbox().0, watch::Sender::new(0));
        let _ = tokio::time::timeout(ADMIT_TIMEOUT, Box::pin(follow::follow(&client, &worker, &progress))).await;
        assert_eq!(requests.lock().iter().any(|request| request.contains("/pods?view=network&")), expected);
        assert_eq!(*progress.borrow(), 9);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_a_policy_that_the_watch_has_not_delivered_yet() {
    for (reached, expected) in [(6, false), (7, true)] {
        let (client, _) = scripted(vec![list(json!([{ "metadata": { "resourceVersion": "7" } }]))]);
        let ((worker, inbox), progress) = (mailbox(), watch::Sender::new(reached));
        let enforcer = Enforcer { worker, relist: Relist::new(), api: Some((client, progress.subscribe())) };
        assert!(enforcer.admit(&attachment("n", "db", "10.42.0.2")).await.is_err(), "no worker confirms");
        assert_eq!(matches!(inbox.receive(Some(Duration::ZERO)), Ok(Input::Attach(_))), expected);
    }
}

#[test]
fn the_ingress_proxies_are_peers_under_their_own_name_and_those_of_traefik_and_nginx() {
    let system = "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}";
    for (peer, is_selected) in [
        (format!("{system}, podSelector: {{matchLabels: {{app.kubernetes.io/name: coracle-ingress}}}}"), true),
        (format!("{system}, podSelector: {{matchLabels: {{app.kubernetes.io/name: traefik}}}}"), true),
        ("namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}".to_owned(), true),
        (format!("{system}, podSelector: {{matchLabels: {{app: other}}}}"), false),
        ("podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}".to_owned(), false),
    ] {
        let mut node = Node::with_policy(yaml(&format!("ingress: [{{from: [{{{peer}}}]}}]")));
        assert!(node.peers().is_empty());
        let all = ["10.42.0.0", "10.42.1.0"].map(|ip| ip.parse().unwrap());
        node.objects.directory.set_proxies(crate::ingress::Sources { all: all.into(), own: vec![all[0]] });
        assert_eq!(node.peers().len(), if is_selected { 2 } else { 0 }, "{peer}");
        node.objects.directory.set_proxies(Default::default());
        assert!(node.peers().is_empty());
    }
}
