//! What a server tells a node about a volume that it should have, so that the node can report its existence and its size.

use coracle_common::evidence::volume::NodeVolume;

use crate::inventory::Records;
use crate::record::{Operation, Order, Status};
use crate::volume::Volume;

impl Volume {
    /// `None` while an operation holds the volume, since its folder is then exchanged or on its way to another node.
    /// The same goes for one that is left to a recovery: its data may be elsewhere, and newer than any backup.
    /// A replicated volume is only measured, and not while it may be frozen. Its own findings report its absence.
    pub fn expectation(&self, records: &Records) -> Option<NodeVolume> {
        if self.holder().is_some()
            || self.is_interrupted()
            || records.operations.iter().any(|operation| self.is_left_to(operation))
        {
            return None;
        }
        let host_path = self.object.spec.as_ref()?.host_path.as_ref();
        let has_backup = self.status().stored.is_some();
        let is_lenient = host_path.is_some_and(|source| source.type_.as_deref() != Some("Directory"));
        let has_had_data = !self.is_host || has_backup || self.data_seen().is_some();
        Some(NodeVolume {
            namespace: self.claim.namespace.clone(),
            claim: self.claim.name.clone(),
            revision: self.request.metadata.resource_version.as_ref().and_then(|it| it.parse().ok()).unwrap_or(0),
            volume: self.name().to_owned(),
            node: self.site.node.clone(),
            path: self.path(),
            is_host_path: host_path.is_some(),
            is_created_on_use: (is_lenient && !has_had_data) || self.record().is_some(),
            is_provisioned: !self.is_host,
            has_backup,
            capacity: self.capacity(),
            ..NodeVolume::default()
        })
    }

    /// Whether the operation is a recovery that still looks for the data, or whose own finding says where that is.
    fn is_left_to(&self, operation: &Operation) -> bool {
        let Status { pending, stranded, undecided, unrestored, .. } = &operation.status;
        let is_sought = !operation.is_finished() && pending.as_ref().is_none_or(|all| all.contains(&self.claim));
        let mut explained =
            stranded.iter().map(|it| (&it.claim, &it.uid)).chain(undecided.iter().map(|it| (&it.claim, &it.uid)));
        let is_explained = explained.any(|(claim, uid)| *claim == self.claim && *uid == self.request.metadata.uid)
            && unrestored.iter().any(|(claim, last)| *claim == self.claim && last.as_deref() == self.switched_by());
        matches!(operation.order, Order::Recover { .. }) && (is_sought || is_explained)
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::volume::HELD_BY;
    use serde_json::json;

    use super::*;
    use crate::record::{Phase, Stranded, Undecided, Whereabouts};
    use crate::testing::{at, claim, volume};

    #[test]
    fn a_volume_is_not_missing_while_a_recovery_seeks_it_or_knows_of_newer_data() {
        let is_expected = |status: Status| {
            let order = Order::Recover { is_new_machine: false, wait_seconds: 5, gives_up_nodes: false };
            let operation = Operation { name: String::new(), uid: String::new(), order, status };
            let records = Records { operations: vec![operation], ..Records::default() };
            volume("data", &json!({}), &json!({})).expectation(&records).is_some()
        };
        assert!(!is_expected(Status::default()));
        assert!(!is_expected(Status { pending: Some(vec![claim()]), ..Status::default() }));
        assert!(is_expected(Status { pending: Some(Vec::new()), ..Status::default() }));
        let failed = Status { phase: Phase::Failed, unrestored: vec![(claim(), None)], ..Status::default() };
        assert!(is_expected(failed.clone()));
        let choice = Undecided { claim: claim(), uid: Some("data".into()), backup: "1".into(), cause: String::new() };
        assert!(!is_expected(Status { undecided: vec![choice], ..failed.clone() }));
        let data = Whereabouts::Deleted { id: "1".into(), node: "n1".into(), until: at("2026-01-02T00:00:00Z") };
        let stranded = vec![Stranded { claim: claim(), uid: Some("data".into()), data }];
        assert!(!is_expected(Status { stranded, ..failed }));
    }

    #[test]
    fn a_folder_must_exist_unless_it_is_held_or_its_first_pod_creates_it() {
        let is_required = |volume: Volume| volume.expectation(&Records::default()).map(|it| !it.is_created_on_use);
        let mut provisioned = volume("data", &json!({}), &json!({}));
        assert_eq!(is_required(provisioned.clone()), Some(true));
        assert_eq!(is_required(Volume { is_host: true, ..provisioned.clone() }), Some(false));
        let saved = volume("data", &json!({}), &json!({"stored": "2026-01-02T00:00:00Z"}));
        assert_eq!(is_required(Volume { is_host: true, ..saved }), Some(true));
        provisioned.object.metadata.annotations.as_mut().unwrap().insert(HELD_BY.into(), "operation".into());
        assert_eq!(is_required(provisioned), None);
    }
}
