//! Why a claim is not backed up.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use crate::host::NODE;
use crate::record::Claim;
use crate::volume::{WANTED, annotation, is_pod};

/// A claim that no schedule backs up.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Skipped {
    pub claim: Claim,
    pub reason: Reason,
    /// Its owner has asked for backups, and may rely on them.
    #[serde(skip)]
    pub(crate) is_requested: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum Reason {
    #[error("the claim has opted out")]
    OptedOut,
    #[error("the claim is being deleted")]
    Terminating,
    #[error("the claim has no volume yet")]
    Unbound,
    #[error("the volume is a block device")]
    Block,
    #[error("the volume belongs to a CSI driver")]
    Csi,
    #[error("the volume is on an NFS server")]
    Nfs,
    #[error("the volume is not a directory below a node's root")]
    NoDirectory,
    #[error("an ephemeral volume needs the annotation {WANTED}=true on its claim")]
    Ephemeral,
    #[error("a local or hostPath volume needs the annotation {WANTED}=true on its claim")]
    NotRequested,
    #[error("the node of the volume is unknown until it runs on one node, or has the annotation {NODE}=NODE")]
    NoNode,
}

impl Skipped {
    /// `is_host` is what [`crate::host::locate`] has found of its volume.
    pub(crate) fn of(claim: Claim, metadata: &ObjectMeta, is_host: Result<bool, Reason>) -> Option<Self> {
        Some(Self { claim, reason: reason(metadata, is_host)?, is_requested: choice(metadata) == Some(true) })
    }
}

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is not backed up: {}", self.claim, self.reason)
    }
}

impl Reason {
    /// Whether the claim has data that its owner has not given up.
    pub fn has_data_at_risk(self) -> bool {
        !matches!(self, Self::OptedOut | Self::Terminating | Self::Unbound)
    }
}

/// What the annotation of a claim asks for.
pub(crate) fn choice(claim: &ObjectMeta) -> Option<bool> {
    annotation(&claim.annotations, WANTED)?.parse().ok()
}

/// `None` if the claim is backed up. `is_host` tells the kind of its volume, or why none of that kind is backed up.
pub(crate) fn reason(claim: &ObjectMeta, is_host: Result<bool, Reason>) -> Option<Reason> {
    match (choice(claim), is_host) {
        (Some(false), _) => Some(Reason::OptedOut),
        _ if claim.deletion_timestamp.is_some() => Some(Reason::Terminating),
        (None, Ok(true) | Err(Reason::NoNode)) => Some(Reason::NotRequested),
        (_, Err(reason)) => Some(reason),
        (None, Ok(false)) if claim.owner_references.iter().flatten().any(is_pod) => Some(Reason::Ephemeral),
        _ => None,
    }
}
