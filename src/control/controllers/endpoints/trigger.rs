//! The time of the change that caused a write of EndpointSlices. Service proxies measure their delay from it.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::backend::ServicePod;

const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The creation of a Service without slices, or else the earliest change of readiness that its slices lack. Other changes,
/// such as the removal of a pod, have no recorded time. `created` is in seconds since the epoch.
pub fn time(created: i64, backends: &[ServicePod], existing: &[EndpointSlice]) -> Option<Timestamp> {
    if existing.is_empty() {
        return Timestamp::from_second(created).ok();
    }
    let endpoints = existing.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let published: HashMap<&str, bool> = endpoints
        .filter_map(|one| Some((one.target_ref.as_ref()?.uid.as_deref()?, one.conditions.as_ref()?.serving?)))
        .collect();
    let changed = backends.iter().filter(|pod| !pod.ips.is_empty() && published.get(&*pod.uid) != Some(&pod.serving));
    Timestamp::from_second(changed.map(|pod| pod.ready_since).filter(|since| *since >= created).min()?).ok()
}

/// Without a time the annotation is removed, because the previous one would count as a long delay.
pub fn annotate(slice: &mut EndpointSlice, time: Option<Timestamp>) {
    let annotations = &mut slice.metadata.annotations;
    if let Some(time) = time {
        annotations.get_or_insert_default().insert(ANNOTATION.to_owned(), time.to_string());
    } else if let Some(annotations) = annotations {
        annotations.remove(ANNOTATION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_time_is_that_of_the_earliest_change_that_slices_lack() {
        let endpoint = json!({"addresses": ["10.0.0.1"], "targetRef": {"uid": "a"}, "conditions": {"serving": true}});
        let slice =
            json!({"metadata": {"annotations": {ANNOTATION: "old"}}, "addressType": "IPv4", "endpoints": [endpoint]});
        let slices: [EndpointSlice; 1] = [serde_json::from_value(slice).unwrap()];
        let pod = |uid: &str, serving, ready_since| ServicePod {
            uid: uid.into(),
            ips: vec!["10.0.0.1".into()],
            serving,
            ready_since,
            ..ServicePod::default()
        };
        let written = |pods: &[ServicePod], existing: &[EndpointSlice]| {
            let mut slice = slices[0].clone();
            annotate(&mut slice, time(10, pods, existing));
            slice.metadata.annotations.unwrap().remove(ANNOTATION)
        };
        assert_eq!(written(&[pod("a", true, 5)], &[]).unwrap(), "1970-01-01T00:00:10Z");
        assert_eq!(written(&[pod("a", true, 20), pod("b", true, 30)], &slices).unwrap(), "1970-01-01T00:00:30Z");
        assert_eq!(written(&[pod("a", false, 25), pod("b", true, 30)], &slices).unwrap(), "1970-01-01T00:00:25Z");
        assert_eq!(written(&[pod("a", true, 20)], &slices), None);
    }
}
