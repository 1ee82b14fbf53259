//! A HelmChart with its HelmChartConfig: the checked settings, and which controller manages it.

use std::time::Duration;

use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::{duration, names};
use serde_json::{Value, json};

use crate::Refusal;
use crate::release::Location;

/// The annotation by which k3s's controllers share a cluster.
pub const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
/// No controller touches a chart with this annotation.
pub const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
/// Our value of [`MANAGED_BY`].
pub const CONTROLLER: &str = "coracle";
const FINALIZER: &str = "coracle.io/helm-uninstall";
/// The [`Location`] that the chart has claimed.
const RELEASE: &str = "coracle.io/helm-release";
/// Stands in for the Job of a release that k3s has installed: first the chart's generation at that time, then the release's digest.
const ADOPTED: &str = "coracle.io/helm-adopted";
/// What a chart that was exported from k3s carries.
const K3S_CONTROLLER: &str = "helm-controller";
const K3S_FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";

/// Helm's limit.
const NAME_MAX: usize = 53;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
const DEFAULT_RETRIES: u64 = 1000;

/// Who installs a chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manager {
    Coracle,
    /// Another controller, or none by the annotation [`UNMANAGED`].
    Other,
    /// The cluster has its own definition of the kind, and no controller has claimed the chart.
    Unclaimed,
}

/// What follows a release that helm has marked as failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailurePolicy {
    Retry,
    Abort,
    Reinstall,
}

/// A HelmChart, and the `spec` of its HelmChartConfig or null.
#[derive(Clone, Debug)]
pub struct Chart {
    pub object: Value,
    pub config: Value,
}

/// Marks a HelmChart of k3s as installed, so that helm runs only after a change. False if it belongs to another controller.
pub fn adopt(object: &mut Value) -> bool {
    let is_ours = Chart { object: object.clone(), config: Value::Null }.manager(false) == Manager::Coracle;
    if is_ours {
        object["metadata"]["annotations"][ADOPTED] = object["metadata"]["generation"].to_string().into();
    }
    is_ours
}

/// Why the controller would not run helm for a HelmChart that it manages.
pub fn refusal(object: &Value) -> Option<String> {
    let chart = Chart { object: object.clone(), config: Value::Null };
    let refusal = chart.check().and_then(|()| crate::source::Source::of(&chart)).err()?;
    (chart.manager(false) == Manager::Coracle).then_some(refusal.message)
}

impl Chart {
    pub fn name(&self) -> &str {
        text_at(&self.object, "/metadata/name")
    }

    pub fn namespace(&self) -> &str {
        text_at(&self.object, "/metadata/namespace")
    }

    pub fn spec(&self) -> &Value {
        &self.object["spec"]
    }

    /// A string of the spec, without the line break that a YAML block adds.
    pub fn text(&self, field: &str) -> &str {
        text(self.spec(), field).trim()
    }

    pub fn is_set(&self, field: &str) -> bool {
        self.spec()[field] == true
    }

    /// A field that the HelmChartConfig may override.
    pub fn overridden(&self, field: &str) -> &Value {
        Some(&self.config[field]).filter(|value| !value.is_null()).unwrap_or(&self.spec()[field])
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.object["metadata"]["annotations"][key].as_str()
    }

    fn finalizers(&self) -> impl Iterator<Item = &str> {
        items(&self.object["metadata"]["finalizers"]).filter_map(Value::as_str)
    }

    /// `has_definition`: the store has a CustomResourceDefinition of the kind, which k3s's controller cannot run without.
    pub fn manager(&self, has_definition: bool) -> Manager {
        match self.annotation(MANAGED_BY) {
            _ if self.annotation(UNMANAGED).is_some() => Manager::Other,
            Some(CONTROLLER) => Manager::Coracle,
            None | Some(K3S_CONTROLLER) if !has_definition => Manager::Coracle,
            None if self.finalizers().any(|name| name == FINALIZER) => Manager::Coracle,
            None => Manager::Unclaimed,
            Some(_) => Manager::Other,
        }
    }

    /// Where the spec wants the release.
    pub fn location(&self) -> Location {
        let namespace = Some(self.text("targetNamespace")).filter(|name| !name.is_empty());
        let in_config_maps = self.text("driver") == "configmap";
        Location { namespace: namespace.unwrap_or(self.namespace()).to_owned(), in_config_maps }
    }

    /// Where a release may exist that this chart must uninstall. A chart that never had a Job has none.
    pub fn claimed(&self) -> Option<Location> {
        let recorded = || self.annotation(RELEASE).and_then(Location::parse).unwrap_or_else(|| self.location());
        self.finalizers().any(|name| [FINALIZER, K3S_FINALIZER].contains(&name)).then(recorded)
    }

    /// Whether the chart claims a release in this namespace. With another driver, the release's objects would still be the same.
    pub fn claims(&self, namespace: &str) -> bool {
        self.claimed().is_some_and(|claimed| claimed.namespace == namespace)
    }

    /// Whether this chart's claim in `namespace` takes precedence over `other`. A copy of an exported chart carries the claim of
    /// the original, so two charts can have one claim; it belongs to the older.
    pub fn precedes(&self, other: &Chart, namespace: &str) -> bool {
        self.claims(namespace) && (!other.claims(namespace) || self.seniority() < other.seniority())
    }

    fn seniority(&self) -> (&str, &str) {
        (text_at(&self.object, "/metadata/creationTimestamp"), self.namespace())
    }

    /// Whether the release in `namespace` must outlast the deletion of another chart that claims it.
    pub fn retains(&self, namespace: &str) -> bool {
        self.claims(namespace) && self.object["metadata"]["deletionTimestamp"].is_null()
    }

    /// The merge patch that claims the chart and its location, unless that is done.
    pub fn claim(&self) -> Option<Value> {
        let location = self.location().to_string();
        let is_claimed = self.annotation(MANAGED_BY) == Some(CONTROLLER)
            && self.annotation(RELEASE) == Some(location.as_str())
            && self.finalizers().any(|name| name == FINALIZER);
        let others = self.finalizers().filter(|name| ![FINALIZER, K3S_FINALIZER].contains(name));
        let mut patch = self.with_finalizers(&others.chain([FINALIZER]).collect::<Vec<_>>());
        patch["metadata"]["annotations"] = json!({ MANAGED_BY: CONTROLLER, RELEASE: location });
        (!is_claimed).then_some(patch)
    }

    /// Whether the chart still requests what it did at [`adopt`].
    pub fn is_adopted(&self, release_digest: &str) -> bool {
        let generation = self.object["metadata"]["generation"].to_string();
        self.annotation(ADOPTED).is_some_and(|mark| mark == release_digest || mark == generation)
    }

    /// The merge patch that records the digest of the adopted release, or ends the adoption, unless that is done.
    pub fn record_adoption(&self, release_digest: Option<&str>) -> Option<Value> {
        let version = &self.object["metadata"]["resourceVersion"];
        (self.annotation(ADOPTED) != release_digest)
            .then(|| json!({ "metadata": { "resourceVersion": version, "annotations": { ADOPTED: release_digest } } }))
    }

    /// The merge patch that removes our finalizer, if it is there; of a chart that we manage, also k3s's.
    pub fn unclaim(&self, manager: Manager) -> Option<Value> {
        let is_ours = |name: &str| name == FINALIZER || name == K3S_FINALIZER && manager == Manager::Coracle;
        let others: Vec<&str> = self.finalizers().filter(|name| !is_ours(name)).collect();
        self.finalizers().any(is_ours).then(|| self.with_finalizers(&others))
    }

    fn with_finalizers(&self, finalizers: &[&str]) -> Value {
        json!({ "metadata": { "resourceVersion": self.object["metadata"]["resourceVersion"], "finalizers": finalizers } })
    }

    pub fn failure_policy(&self) -> FailurePolicy {
        match self.overridden("failurePolicy").as_str() {
            Some("abort") => FailurePolicy::Abort,
            Some("reinstall") => FailurePolicy::Reinstall,
            _ => FailurePolicy::Retry,
        }
    }

    pub fn retries(&self) -> u64 {
        self.spec()["backOffLimit"].as_u64().unwrap_or(DEFAULT_RETRIES)
    }

    /// The default also stands for a value that [`Chart::check`] refuses, so that such a chart can be uninstalled.
    pub fn timeout(&self) -> Duration {
        self.given_timeout().unwrap_or(DEFAULT_TIMEOUT)
    }

    fn given_timeout(&self) -> Option<Duration> {
        duration::parse_unsigned(self.text("timeout"))
            .filter(|time| (Duration::from_secs(1)..=TIMEOUT_MAX).contains(time))
    }

    /// The rules for fields that no other module reads. A definition in the store may have a more lenient schema than ours.
    pub fn check(&self) -> Result<(), Refusal> {
        let invalid = |field: &str, expected: &str| {
            Err(Refusal::invalid(format!("spec.{field} {}: expected {expected}", self.spec()[field])))
        };
        if self.name().len() > NAME_MAX {
            return Err(Refusal::invalid(format!("metadata.name: helm allows at most {NAME_MAX} characters")));
        }
        if self.is_set("insecureSkipTLSVerify") {
            return invalid("insecureSkipTLSVerify", "false; put the repository's CA certificate in spec.repoCA");
        }
        if !["", "v3", "v4"].contains(&self.text("helmVersion")) {
            return invalid("helmVersion", "v3 or v4");
        }
        if !names::dns1123_label(&self.location().namespace).is_empty() {
            return invalid("targetNamespace", "the name of a namespace");
        }
        if !self.text("timeout").is_empty() && self.given_timeout().is_none() {
            return invalid("timeout", "a duration from 1s to 24h, such as 10m");
        }
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn chart(spec: Value) -> Chart {
        let metadata = json!({"name": "shop", "namespace": "charts", "uid": "u", "resourceVersion": "7"});
        Chart { object: json!({"metadata": metadata, "spec": spec}), config: Value::Null }
    }

    #[test]
    fn a_cluster_with_its_own_definition_keeps_its_charts() {
        for (annotations, without, with) in [
            (json!({}), Manager::Coracle, Manager::Unclaimed),
            (json!({MANAGED_BY: "helm-controller"}), Manager::Coracle, Manager::Other),
            (json!({MANAGED_BY: "rancher"}), Manager::Other, Manager::Other),
            (json!({MANAGED_BY: "coracle"}), Manager::Coracle, Manager::Coracle),
            (json!({MANAGED_BY: "coracle", UNMANAGED: ""}), Manager::Other, Manager::Other),
        ] {
            let mut chart = chart(json!({}));
            chart.object["metadata"]["annotations"] = annotations.clone();
            assert_eq!((chart.manager(false), chart.manager(true)), (without, with), "{annotations}");
        }
    }

    #[test]
    fn a_claim_replaces_the_finalizer_of_k3s_and_outlasts_a_change_of_the_target() {
        let mut chart = chart(json!({"targetNamespace": "one"}));
        assert_eq!((chart.claimed(), chart.unclaim(Manager::Coracle)), (None, None));
        chart.object["metadata"]["finalizers"] = json!(["example.com/x", K3S_FINALIZER]);
        assert_eq!(chart.unclaim(Manager::Other), None);
        chart.object["metadata"] = chart.claim().unwrap()["metadata"].take();
        assert_eq!(chart.object["metadata"]["finalizers"], json!(["example.com/x", FINALIZER]));
        assert_eq!(chart.claim(), None);
        chart.object["spec"]["targetNamespace"] = "two".into();
        assert_eq!(chart.claimed().unwrap().namespace, "one");
        let patch = chart.unclaim(Manager::Other).unwrap();
        assert_eq!(patch, json!({"metadata": {"resourceVersion": "7", "finalizers": ["example.com/x"]}}));
    }

    #[test]
    fn a_copied_claim_yields_to_the_original() {
        let unclaimed = chart(json!({"targetNamespace": "one"}));
        let created = |time: &str| {
            let mut chart = unclaimed.clone();
            chart.object["metadata"] = unclaimed.claim().unwrap()["metadata"].take();
            chart.object["metadata"]["creationTimestamp"] = time.into();
            chart
        };
        let (mut original, copy) = (created("2026-01-01T00:00:00Z"), created("2026-02-01T00:00:00Z"));
        assert!(original.precedes(&copy, "one") && !copy.precedes(&original, "one"));
        assert!(copy.precedes(&unclaimed, "one") && !unclaimed.precedes(&copy, "one"));
        assert!(!original.precedes(&copy, "two") && !original.retains("two"));
        assert!(original.retains("one") && !unclaimed.retains("one"));
        original.object["metadata"]["deletionTimestamp"] = "2026-03-01T00:00:00Z".into();
        assert!(!original.retains("one"));
    }

    #[test]
    fn the_config_overrides_the_failure_policy_whose_default_keeps_the_release() {
        assert_eq!(chart(json!({})).failure_policy(), FailurePolicy::Retry);
        let mut chart = chart(json!({"failurePolicy": "reinstall"}));
        assert_eq!(chart.failure_policy(), FailurePolicy::Reinstall);
        chart.config = json!({"failurePolicy": "abort"});
        assert_eq!(chart.failure_policy(), FailurePolicy::Abort);
    }

    #[test]
    fn refusals_name_field_and_value() {
        assert_eq!(chart(json!({"helmVersion": "v3", "timeout": "1h30m"})).check(), Ok(()));
        for (field, value) in [
            ("insecureSkipTLSVerify", json!(true)),
            ("helmVersion", json!("v2")),
            ("targetNamespace", json!("a/b")),
            ("timeout", json!("600")),
            ("timeout", json!("9999h")),
        ] {
            let message = chart(json!({field: value})).check().unwrap_err().message;
            assert!(message.starts_with(&format!("spec.{field} {value}: expected")), "{message}");
        }
    }

    #[test]
    fn an_adoption_lasts_until_the_chart_or_its_inputs_change() {
        let mut chart = Chart { object: json!({"metadata": {"generation": 3}}), config: Value::Null };
        assert!(!chart.is_adopted("first") && chart.record_adoption(None).is_none());
        assert!(adopt(&mut chart.object) && chart.is_adopted("first"));
        let recorded = Chart { object: chart.record_adoption(Some("first")).unwrap(), config: Value::Null };
        assert!(recorded.is_adopted("first") && !recorded.is_adopted("second"));
        chart.object["metadata"]["generation"] = 4.into();
        assert!(!chart.is_adopted("first"));
        assert!(!adopt(&mut json!({"metadata": {"annotations": {UNMANAGED: "true"}}})));
    }
}
