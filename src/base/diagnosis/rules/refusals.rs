//! Requests of service accounts that the API has refused, or whose kind it does not serve.

use std::collections::{BTreeMap, BTreeSet};

use coracle_common::evidence::refusal::{Refusal, Request};
use coracle_common::findings::Code;

use super::attempts::RECENT;
use super::list;
use super::logs::Topic;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::reference::Ref;

/// The requests of one workload that have failed in one way.
#[derive(Default)]
struct Group<'a> {
    requests: Vec<&'a Request>,
    symptom: Option<FaultId>,
}

/// What one rule of a role allows, without its verbs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Target<'a> {
    /// Empty for the whole cluster.
    scope: &'a str,
    fields: String,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut groups: BTreeMap<(bool, Ref, Ref), Group> = BTreeMap::new();
    for refusal in cluster.all_evidence().flat_map(|evidence| &evidence.refusals).filter(|it| is_plain(&it.request)) {
        let Refusal { namespace, request, is_unknown_kind, age, .. } = refusal;
        let account = Kind::ServiceAccount.named(namespace, &request.account);
        let subject = Subject::of_attempt(cluster, namespace, &request.pod, *age);
        if subject.is_none() && !request.pod.is_empty() {
            continue;
        }
        // kubectl reads the namespace to word its message about a missing object, and ignores a refusal.
        let is_incidental = request.verb == "get" && request.resource == "namespaces";
        let topic = if is_incidental { Topic::Refusal } else { Topic::Api };
        let mut symptom =
            subject.and_then(|it| it.symptom_of_attempt(faults, *age).filter(|id| it.log_fits(faults, *id, topic)));
        // Healthy programs look for optional groups at each start, so that proves nothing even if they fail.
        let is_discovery = *is_unknown_kind && request.resource.is_empty();
        if symptom.is_none() && (is_discovery || *age > RECENT) {
            continue;
        }
        if is_discovery {
            symptom = None;
        }
        let object = subject.map_or(account, |subject| subject.owner);
        let group = groups.entry((*is_unknown_kind, object, account)).or_default();
        group.requests.push(request);
        group.symptom = group.symptom.or(symptom);
    }
    for ((is_unknown_kind, object, account), Group { requests, symptom }) in groups {
        let fault = if is_unknown_kind { unknown(object, &requests) } else { refused(object, account, &requests) };
        faults.suspect(fault, symptom);
    }
}

/// The requester chooses these texts, and an administrator may copy them into a role. A wildcard is therefore not shown either.
fn is_plain(request: &Request) -> bool {
    let Request { account, verb, group, version, resource, subresource, scope, path, .. } = request;
    let has_only = |text: &str, marks: &[u8]| text.bytes().all(|it| it.is_ascii_alphanumeric() || marks.contains(&it));
    let names = [account, verb, group, version, resource, subresource, scope];
    names.iter().all(|name| has_only(name, b"-.")) && has_only(path, b"-._/")
}

/// The remedy has no command, because a pod must not get a right merely by requesting it.
fn refused<'a>(object: Ref<'a>, account: Ref<'a>, requests: &[&'a Request]) -> Fault<'a> {
    let mut rules: BTreeMap<Target, BTreeSet<&str>> = BTreeMap::new();
    let mut actions = BTreeSet::new();
    for request in requests {
        let Request { verb, group, scope, path, .. } = request;
        let (action, fields) = if path.is_empty() {
            let place = if scope.is_empty() { "cluster-wide".to_owned() } else { format!("in the namespace {scope}") };
            let resource = resource(request);
            (format!("{verb} {resource} {place}"), format!("apiGroups: [{group:?}], resources: [{resource}]"))
        } else {
            (format!("{verb} {path}"), format!("nonResourceURLs: [{path}]"))
        };
        actions.insert(action);
        rules.entry(Target { scope, fields }).or_default().insert(verb);
    }
    let rules = list(rules.iter().map(|(Target { scope, fields }, verbs)| {
        let role = if scope.is_empty() { "a ClusterRole".to_owned() } else { format!("a Role in {scope}") };
        format!("{role} with {{{fields}, verbs: [{}]}}", list(verbs))
    }));
    let grant = format!("if it should have that access, bind the account to {rules}");
    let actions = list(actions);
    if object == account {
        return Fault::new(
            Code::ApiRequestRefused,
            object,
            format!("is refused by the API: it may not {actions}"),
            grant,
        );
    }
    let what = format!("is refused by the API: its service account {} may not {actions}", account.name);
    let remedy = match account.name {
        "default" => format!("set serviceAccountName to an account of its own; {grant}"),
        _ => grant,
    };
    Fault::new(Code::ApiRequestRefused, object, what, remedy).related(account)
}

fn unknown<'a>(object: Ref<'a>, requests: &[&Request]) -> Fault<'a> {
    let kind = |request: &&Request| {
        let Request { group, version, resource, .. } = request;
        let api_version = if group.is_empty() { version.clone() } else { format!("{group}/{version}") };
        if resource.is_empty() { api_version } else { format!("{resource} of {api_version}") }
    };
    let what =
        format!("requests {}, which the API does not serve", list(BTreeSet::from_iter(requests.iter().map(kind))));
    let remedy =
        "install the CustomResourceDefinitions that it needs, or upgrade it if Kubernetes has removed that version";
    Fault::new(Code::ApiKindUnknown, object, what, remedy)
}

/// As a rule names it.
fn resource(request: &Request) -> String {
    let Request { resource, subresource, .. } = request;
    if subresource.is_empty() { resource.clone() } else { format!("{resource}/{subresource}") }
}
