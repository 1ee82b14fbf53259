//! Which AppArmor profile a container of a pod runs under, from fields and from the annotations before them.

use coracle_common::pod::containers;
use coracle_runtime::AppArmorProfile as Profile;
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};

/// Followed by the container's name. The API copies these into fields; static pods may still have them alone.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The profile that the pod asks for; `None` when it says nothing. The container's field wins over its annotation, and that
/// over the pod's field.
pub fn profile(pod: &Pod, container: &Container) -> Option<Profile> {
    let own = container.security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let shared = containers::spec(pod).security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let annotated =
        || from_annotation(pod.metadata.annotations.as_ref()?.get(&format!("{ANNOTATION}{}", container.name))?);
    own.map(from_field).or_else(annotated).or_else(|| shared.map(from_field))
}

/// Why the node cannot run the pod.
///
/// # Errors
/// A profile is asked for and `enabled` is false, or a profile of the node has no name.
pub fn validate(pod: &Pod, enabled: bool) -> Result<(), String> {
    let profiles = containers::containers(pod).into_iter().filter_map(|found| profile(pod, &found.container));
    for profile in profiles.filter(|profile| *profile != Profile::Unconfined) {
        if !enabled {
            return Err("AppArmor is not enabled on the host".to_owned());
        }
        if matches!(&profile, Profile::Localhost(name) if name.trim().is_empty()) {
            return Err("invalid empty AppArmor profile name".to_owned());
        }
    }
    Ok(())
}

fn from_field(profile: &AppArmorProfile) -> Profile {
    match profile.type_.as_str() {
        "Unconfined" => Profile::Unconfined,
        "Localhost" => Profile::Localhost(profile.localhost_profile.clone().unwrap_or_default()),
        _ => Profile::RuntimeDefault,
    }
}

/// What is no profile counts as absent.
fn from_annotation(value: &str) -> Option<Profile> {
    match value {
        "runtime/default" => Some(Profile::RuntimeDefault),
        "unconfined" => Some(Profile::Unconfined),
        _ => value.strip_prefix("localhost/").map(|name| Profile::Localhost(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(annotation: &str, shared: Value, own: Value) -> Pod {
        let name = format!("{ANNOTATION}c");
        let context = |profile: Value| json!({ "appArmorProfile": profile });
        serde_json::from_value(json!({
            "metadata": {"annotations": {name: annotation}},
            "spec": {"securityContext": context(shared), "containers": [{"name": "c", "securityContext": context(own)}]},
        }))
        .unwrap()
    }

    fn of(pod: &Pod) -> Option<Profile> {
        profile(pod, &containers::spec(pod).containers[0])
    }

    #[test]
    fn the_nearest_word_about_a_container_counts() {
        let (default, local) =
            (json!({"type": "RuntimeDefault"}), json!({"type": "Localhost", "localhostProfile": "own"}));
        let named = Some(Profile::Localhost("own".to_owned()));
        assert_eq!(of(&pod("unconfined", default.clone(), local.clone())), named);
        assert_eq!(of(&pod("localhost/own", default.clone(), Value::Null)), named);
        assert_eq!(of(&pod("nonsense", default, Value::Null)), Some(Profile::RuntimeDefault));
        assert_eq!(of(&pod("", Value::Null, Value::Null)), None);
    }

    #[test]
    fn a_node_without_apparmor_refuses_a_pod_that_names_a_profile() {
        let asks = |kind: &str| pod("", json!({"type": kind, "localhostProfile": "own"}), Value::Null);
        for kind in ["RuntimeDefault", "Localhost"] {
            assert_eq!(validate(&asks(kind), false), Err("AppArmor is not enabled on the host".to_owned()));
            assert_eq!(validate(&asks(kind), true), Ok(()));
        }
        assert_eq!(validate(&asks("Unconfined"), false), Ok(()));
        assert_eq!(validate(&pod("", Value::Null, Value::Null), false), Ok(()));
        assert!(validate(&pod("localhost/", Value::Null, Value::Null), true).is_err());
    }
}
