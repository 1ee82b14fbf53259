//! Hands HelmCharts to Coracle's controller without another run of helm.

use std::collections::HashSet;

use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::helm::{CHARTS, CONFIGS};
use coracle_apimachinery::json::text;
use coracle_storage::object::meta;
use serde_json::Value;

use super::{DEFINITIONS, Fate, Subject, describe};
use crate::report::Report;
use crate::source::pages::Pages;
use crate::source::{Source, SourceError};

pub(super) const RESOURCE: &str = "helmcharts.helm.cattle.io";
/// On a Job: the name of its chart.
pub(super) const CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";

pub(super) struct Charts {
    /// The charts of k3s's controller, by namespace and name; none if that is disabled.
    adopted: Option<HashSet<(String, String)>>,
    /// Those that have a Job. Jobs are read before charts.
    confirmed: HashSet<(String, String)>,
}

impl Charts {
    pub async fn read(source: &Source, nodes: &[Value]) -> Result<Charts, SourceError> {
        if nodes.iter().any(disables_controller) {
            return Ok(Charts { adopted: None, confirmed: HashSet::new() });
        }
        let (mut pages, mut adopted) = (Pages::of_metadata(source, &CHARTS.collection("")), HashSet::new());
        while let Some(mut chart) = pages.next_if_served().await? {
            if coracle_helm::adopt(&mut chart) {
                adopted.insert((meta(&chart, "namespace").to_owned(), meta(&chart, "name").to_owned()));
            }
        }
        Ok(Charts { adopted: Some(adopted), confirmed: HashSet::new() })
    }

    pub fn convert(&mut self, subject: &mut Subject<'_>, findings: &mut Report) -> Option<Fate> {
        let adopted = self.adopted.as_ref()?;
        let is_adopted = |(namespace, name): (&str, &str)| adopted.contains(&(namespace.to_owned(), name.to_owned()));
        let is_dropped = match subject.resource {
            // With a stored definition, Coracle would leave the charts to another controller.
            DEFINITIONS => [&CHARTS, &CONFIGS].iter().any(|kind| kind.to_string() == subject.name()),
            RESOURCE => {
                if let Some(why) = coracle_helm::refusal(subject.object) {
                    let text = format!("its release stays, but helm will not run for it: {why}");
                    findings.differs("helm-refused", describe(subject.object), text, "correct the HelmChart");
                }
                let key = (meta(subject.object, "namespace").to_owned(), subject.name().to_owned());
                if self.confirmed.contains(&key) {
                    coracle_helm::adopt(subject.object);
                } else if adopted.contains(&key) {
                    let text = "has no Job yet, so helm runs after the migration";
                    findings.differs("helm-unconfirmed", describe(subject.object), text, "wait until k3s has run it");
                }
                false
            }
            "jobs.batch" if is_adopted((meta(subject.object, "namespace"), subject.label(CHART_LABEL))) => {
                self.confirmed
                    .insert((meta(subject.object, "namespace").to_owned(), subject.label(CHART_LABEL).to_owned()));
                // k3s deletes the Job when the chart has changed.
                if !is_true_json(subject.object, "Complete") || !meta(subject.object, "deletionTimestamp").is_empty() {
                    let remedy = "wait for it, correct its HelmChart, or annotate that with helmcharts.helm.cattle.io/unmanaged=true";
                    findings.blocks("helm-unfinished", describe(subject.object), "helm has not succeeded", remedy);
                }
                true
            }
            // The Job's copies of the values, and its account with the rights of an administrator.
            _ => subject.applied_for("helm.cattle.io/v1", "HelmChart").is_some_and(is_adopted),
        };
        is_dropped.then_some(Fate::Drop)
    }
}

/// The annotation has the arguments as a JSON list, with those of the configuration files, and with values as separate items.
fn disables_controller(node: &Value) -> bool {
    let arguments = text(&node["metadata"]["annotations"], "k3s.io/node-args");
    arguments.rsplit_once(r#""--disable-helm-controller""#).is_some_and(|(_, rest)| !rest.starts_with(r#","false""#))
}
