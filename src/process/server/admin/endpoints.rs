//! What each route of the command line takes and returns. Those of upgrades are in [`coracle_upgrade::commands`].

use coracle_alerts::Tested;
use coracle_common::endpoint::Endpoint;
use coracle_common::findings::Finding;
use coracle_common::routes;
use coracle_common::status::certificates::CertificateView;
use coracle_common::status::members::MemberView;
use coracle_common::status::rotation::RotationView;
use coracle_common::status::snapshots::Snapshot;
use coracle_diagnosis::status::StatusView;
use coracle_status::failover::Outage;
use serde::{Deserialize, Serialize};

use super::SnapshotRequest;
use super::next_start::NextStart;
use crate::address::JoinUrls;
use crate::divergence::ComparisonView;
use crate::encryption::EncryptionStatus;
use crate::kubeconfigs::{Credential, IssueRequest, Issued, RevokeRequest, Revoked};
use crate::{revocation, rotation};

/// The response of a command without a result.
#[derive(Serialize, Deserialize)]
pub struct Done {}

pub const ALERTS_HEARTBEAT: Endpoint<(), Tested> = Endpoint::new(routes::ALERTS_HEARTBEAT);
pub const ALERTS_TEST: Endpoint<(), Tested> = Endpoint::new(routes::ALERTS_TEST);
pub const BEGIN_ROTATION: Endpoint<rotation::Request, RotationView> = Endpoint::new(routes::BEGIN_ROTATION);
pub const CERTIFICATES: Endpoint<(), Vec<CertificateView>> = Endpoint::new(routes::CERTIFICATES);
pub const CERTIFICATES_ROTATE: Endpoint<(), Vec<CertificateView>> = Endpoint::new(routes::CERTIFICATES_ROTATE);
pub const HOLDER: Endpoint<(), Option<Finding>> = Endpoint::new(routes::HOLDER);
pub const ISSUE_KUBECONFIG: Endpoint<IssueRequest, Issued> = Endpoint::new(routes::ISSUE_KUBECONFIG);
pub const KEEP_MAJORITY: Endpoint<(), Done> = Endpoint::new(routes::KEEP_MAJORITY);
pub const KEEP_RESET: Endpoint<(), Done> = Endpoint::new(routes::KEEP_RESET);
pub const KUBECONFIGS: Endpoint<(), Vec<Credential>> = Endpoint::new(routes::KUBECONFIGS);
pub const KUBECONFIGS_REVOKE: Endpoint<RevokeRequest, Revoked> = Endpoint::new(routes::KUBECONFIGS_REVOKE);
pub const MAJORITY: Endpoint<(), Done> = Endpoint::new(routes::MAJORITY);
pub const MEMBERS: Endpoint<(), Vec<MemberView>> = Endpoint::new(routes::MEMBERS);
pub const NEXT_START: Endpoint<NextStart, Done> = Endpoint::new(routes::NEXT_START);
pub const OUTAGES: Endpoint<(), Vec<Outage>> = Endpoint::new(routes::OUTAGES);
pub const OUTAGES_OF_NODE: Endpoint<(), Vec<Outage>> = Endpoint::new(routes::OUTAGES_OF_NODE);
pub const REMOVE_MEMBER: Endpoint<(), Vec<MemberView>> = Endpoint::new(routes::REMOVE_MEMBER);
pub const REVOKE_NODE: Endpoint<(), revocation::Revoked> = Endpoint::new(routes::REVOKE_NODE);
pub const ROTATION: Endpoint<(), RotationView> = Endpoint::new(routes::ROTATION);
pub const SECRET_HASH: Endpoint<(), Option<String>> = Endpoint::new(routes::SECRET_HASH);
pub const SECRETS_ENCRYPT: Endpoint<(), EncryptionStatus> = Endpoint::new(routes::SECRETS_ENCRYPT);
pub const SECRETS_ENCRYPT_ENABLE: Endpoint<(), ()> = Endpoint::new(routes::SECRETS_ENCRYPT_ENABLE);
pub const SECRETS_ENCRYPT_ROTATE_KEYS: Endpoint<(), ()> = Endpoint::new(routes::SECRETS_ENCRYPT_ROTATE_KEYS);
pub const SNAPSHOTS: Endpoint<(), Vec<Snapshot>> = Endpoint::new(routes::SNAPSHOTS);
pub const SNAPSHOTS_DELETE: Endpoint<SnapshotRequest, Vec<Snapshot>> = Endpoint::new(routes::SNAPSHOTS_DELETE);
pub const SNAPSHOTS_PRUNE: Endpoint<SnapshotRequest, Vec<Snapshot>> = Endpoint::new(routes::SNAPSHOTS_PRUNE);
pub const SNAPSHOTS_RESTORE: Endpoint<SnapshotRequest, Done> = Endpoint::new(routes::SNAPSHOTS_RESTORE);
pub const SNAPSHOTS_SAVE: Endpoint<SnapshotRequest, Snapshot> = Endpoint::new(routes::SNAPSHOTS_SAVE);
pub const STATE_HASH: Endpoint<(), ComparisonView> = Endpoint::new(routes::STATE_HASH);
pub const STATUS: Endpoint<(), StatusView> = Endpoint::new(routes::STATUS);
pub const TIME: Endpoint<(), jiff::Timestamp> = Endpoint::new(routes::TIME);
pub const TOKENS_ROTATE: Endpoint<(), Done> = Endpoint::new(routes::TOKENS_ROTATE);
pub const URL: Endpoint<(), JoinUrls> = Endpoint::new(routes::URL);
