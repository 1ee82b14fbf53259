//! What a server tells a node about a volume that it should have, so that the node can report its existence and its size.

use coracle_common::evidence::volume::NodeVolume;

use crate::volume::Volume;

impl Volume {
    /// `None` while an operation holds the volume, since its folder is then exchanged or on its way to another node.
    pub fn expectation(&self) -> Option<NodeVolume> {
        if self.holder().is_some() {
            return None;
        }
        let host_path = self.object.spec.as_ref()?.host_path.as_ref();
        let has_backup = self.status().stored.is_some();
        let is_lenient = host_path.is_some_and(|source| source.type_.as_deref() != Some("Directory"));
        let has_had_data = !self.is_host || has_backup || self.data_seen().is_some();
        Some(NodeVolume {
            namespace: self.claim.namespace.clone(),
            claim: self.claim.name.clone(),
            volume: self.name().to_owned(),
            node: self.site.node.clone(),
            path: self.path(),
            is_host_path: host_path.is_some(),
            is_created_on_use: is_lenient && !has_had_data,
            is_provisioned: !self.is_host,
            has_backup,
            capacity: self.capacity(),
            ..NodeVolume::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::volume::HELD_BY;
    use serde_json::json;

    use crate::testing::volume;
    use crate::volume::Volume;

    #[test]
    fn a_folder_must_exist_unless_it_is_held_or_its_first_pod_creates_it() {
        let is_required = |volume: Volume| volume.expectation().map(|it| !it.is_created_on_use);
        let mut provisioned = volume("data", &json!({}), &json!({}));
        assert_eq!(is_required(provisioned.clone()), Some(true));
        assert_eq!(is_required(Volume { is_host: true, ..provisioned.clone() }), Some(false));
        let saved = volume("data", &json!({}), &json!({"stored": "2026-01-02T00:00:00Z"}));
        assert_eq!(is_required(Volume { is_host: true, ..saved }), Some(true));
        provisioned.object.metadata.annotations.as_mut().unwrap().insert(HELD_BY.into(), "operation".into());
        assert_eq!(is_required(provisioned), None);
    }
}
