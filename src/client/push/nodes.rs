//! Whether the cluster has a node that can run an image.

use std::collections::BTreeSet;

use coracle_apimachinery::client::Target;
use coracle_apimachinery::client::resource::NODES;
use coracle_image_format::platform::{Fit, Platform};
use serde::Deserialize;

use crate::plan::Plan;
use crate::remote::Remote;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: Labels,
}

#[derive(Default, Deserialize)]
struct Labels {
    #[serde(rename = "kubernetes.io/arch")]
    architecture: Option<String>,
}

/// A warning for each image that no node can run. A user who may not list nodes gets none.
pub async fn warnings(remote: &Remote, plan: &Plan) -> Vec<String> {
    let mut architectures = BTreeSet::new();
    let scan = remote.client().scan(Target::all(NODES.collection(""))).metadata_only();
    if scan.each(|node: Node| architectures.extend(node.metadata.labels.architecture)).await.is_err() {
        return Vec::new();
    }
    let describe =
        |image: &crate::plan::Image| Some(format!("{} {}", image.name, mismatch(&image.platforms(), &architectures)?));
    plan.images.iter().filter_map(describe).collect()
}

fn mismatch(platforms: &[&Platform], architectures: &BTreeSet<String>) -> Option<String> {
    let runs = |platform: &&Platform| architectures.iter().any(|machine| platform.fit_on(machine) != Fit::Foreign);
    if platforms.is_empty() || architectures.is_empty() || platforms.iter().any(runs) {
        return None;
    }
    let built: Vec<String> = platforms.iter().map(ToString::to_string).collect();
    let needed: Vec<String> = architectures.iter().map(|machine| format!("linux/{machine}")).collect();
    Some(format!("is for {}, which no node runs; build it with --platform {}", built.join(", "), needed.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_image_that_no_node_runs_is_reported() {
        let arm: Platform =
            coracle_image_format::json::parse(br#"{"os":"linux","architecture":"arm","variant":"v7"}"#).unwrap();
        let on = |machines: &[&str]| mismatch(&[&arm], &machines.iter().map(ToString::to_string).collect());
        assert_eq!(on(&["amd64", "arm64"]), None);
        assert_eq!(on(&[]), None);
        assert_eq!(
            on(&["amd64"]).unwrap(),
            "is for linux/arm/v7, which no node runs; build it with --platform linux/amd64"
        );
    }
}
