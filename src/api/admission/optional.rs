//! Small plug-ins that run only when enabled: AlwaysPullImages and DenyServiceExternalIPs.

use std::collections::HashSet;

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::status::Status;

use super::Request;
use super::pod::containers;

/// Whether a pod gets an image that it did not have. Other updates of pods that predate the plug-in must go on working.
fn brings_image(request: &Request<'_>) -> bool {
    request.is("", "pods") && (request.creates() || request.updates()) && {
        let known: HashSet<&str> =
            request.old.iter().flat_map(|old| containers(&old["spec"])).map(|(_, one)| text(one, "image")).collect();
        containers(&request.object["spec"]).any(|(_, container)| !known.contains(text(container, "image")))
    }
}

/// Sets every pull policy of a pod to `Always`; returns whether one was something else.
fn pull_always(spec: &mut serde_json::Value) -> bool {
    let mut changed = false;
    let mut set = |owner: &mut serde_json::Value, field: &str| {
        if let Some(fields) = owner.as_object_mut() {
            changed |= fields.insert(field.to_owned(), "Always".into()).is_none_or(|before| before != "Always");
        }
    };
    super::pod::containers_mut(spec).for_each(|container| set(container, "imagePullPolicy"));
    let volumes = spec.get_mut("volumes").and_then(|volumes| volumes.as_array_mut()).into_iter().flatten();
    volumes.filter_map(|volume| volume.get_mut("image")).for_each(|image| set(image, "pullPolicy"));
    changed
}

/// AlwaysPullImages, mutating.
pub fn set_pull_policy(request: &mut Request<'_>) {
    if brings_image(request) {
        pull_always(&mut request.object["spec"]);
    }
}

/// AlwaysPullImages, validating: a webhook may have changed a policy back.
pub fn check_pull_policy(request: &Request<'_>) -> Result<(), Status> {
    if brings_image(request) && pull_always(&mut request.object["spec"].clone()) {
        return Err(request.forbidden("imagePullPolicy: Unsupported value: supported values: \"Always\""));
    }
    Ok(())
}

/// DenyServiceExternalIPs: addresses may be removed but not added.
pub fn deny_external_ips(request: &Request<'_>) -> Result<(), Status> {
    if !request.is("", "services") || !(request.creates() || request.updates()) {
        return Ok(());
    }
    let known: HashSet<_> =
        request.old.iter().flat_map(|old| items(&old["spec"]["externalIPs"])).map(|ip| ip.as_str()).collect();
    match items(&request.object["spec"]["externalIPs"]).all(|ip| known.contains(&ip.as_str())) {
        true => Ok(()),
        false => Err(request.forbidden("Use of external IPs is denied by admission control")),
    }
}
