//! The part of `coracle status` about defaults that an upgraded cluster lacks, where its objects show that they matter.

use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::ingress_ports::SERVICE;
use coracle_common::findings::{Code, Finding};
use coracle_storage::objects::{ObjectError, Objects};
use serde_json::Value;

type Matters = fn(&Objects) -> Result<bool, ObjectError>;

const DEFAULTS: [(WiderDefault, &str, Matters); 3] = [
    (
        WiderDefault::LocalPathConfig,
        "configmap kube-system/local-path-config has no effect on storage classes without parameters",
        |objects| Ok(objects.row("", "configmaps", NAMESPACE, "local-path-config")?.is_some()),
    ),
    (WiderDefault::CadvisorSeries, "the scraped cAdvisor series lack upstream's cgroups and labels", |objects| {
        mentions(objects, [("monitoring.coreos.com", "servicemonitors"), ("", "configmaps")], &["/metrics/cadvisor"])
    }),
    (
        WiderDefault::ProxySource,
        "backends that trust proxies in the pod range can see the ingress at their node's address",
        |objects| {
            // Home Assistant keeps that setting in its volume.
            let signs =
                ["trusted_prox", "trusted-prox", "trustedprox", "set_real_ip_from", "home-assistant", "homeassistant"];
            Ok(objects.row("", "services", NAMESPACE, SERVICE)?.is_some()
                && mentions(objects, [("", "pods"), ("", "configmaps")], &signs)?)
        },
    ),
];

pub fn problems(objects: &Objects) -> Result<Vec<Finding>, ObjectError> {
    let system: Value = objects.get("", "namespaces", "", NAMESPACE)?.unwrap_or_default();
    let mut problems = Vec::new();
    for (default, what, matters) in DEFAULTS {
        if system["metadata"]["annotations"][default.annotation()].is_null() && matters(objects)? {
            problems.push(Finding::coded(
                Code::DefaultNotSet,
                format!("{what}: the cluster was created by an earlier release"),
                default.choice(),
            ));
        }
    }
    Ok(problems)
}

/// Whether an object of these kinds contains one of the lower-case `signs`.
fn mentions(objects: &Objects, kinds: [(&str, &str); 2], signs: &[&str]) -> Result<bool, ObjectError> {
    for (group, plural) in kinds {
        let found = objects.scan(group, plural, "").find(|item| {
            let text = String::from_utf8_lossy(item.json).to_ascii_lowercase();
            Ok(signs.iter().find(|sign| text.contains(**sign)))
        });
        if found?.skip_unreadable().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_is_named_where_it_matters_until_it_is_set() {
        let (mut world, mut system) = (World::new(), json!({"metadata": {"name": NAMESPACE}}));
        world.put("", "services", json!({"metadata": {"name": SERVICE, "namespace": NAMESPACE}}));
        let maps =
            [("local-path-config", ""), ("scrape", "path: /metrics/cadvisor"), ("app", "TRUSTED_PROXIES=10.42.0.0/16")];
        for ((name, text), (default, ..)) in maps.into_iter().zip(DEFAULTS) {
            assert!(problems(&world.objects).unwrap().is_empty());
            world.put(
                "",
                "configmaps",
                json!({"metadata": {"name": name, "namespace": NAMESPACE}, "data": {"a": text}}),
            );
            assert_eq!(problems(&world.objects).unwrap()[0].remedy, default.choice());
            system["metadata"]["annotations"][default.annotation()] = "false".into();
            world.put("", "namespaces", system.clone());
        }
    }
}
