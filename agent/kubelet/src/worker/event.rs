//! The inputs and outputs of a pod's state machine.

use std::time::SystemTime;

use coracle_apimachinery::client::ApiError;
use coracle_host::events::EventType;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::Wanted;
use crate::lifecycle::observed::Observed;
use crate::lifecycle::plan::Step;
use crate::lifecycle::steps::{Ended, Progress};
use crate::probe::Verdict;

/// Something that happened to a pod.
#[derive(Debug)]
pub enum Event {
    /// The runtime has news, or the time of [`super::state::PodState::wake_at`] has come.
    Woken,
    /// What the runtime lists of the pod; `None` when it did not answer.
    Observed(Option<Observed>),
    /// The pod, or its mirror, has changed at its source.
    Updated(Wanted),
    /// An object or a key that volumes show has changed.
    VolumesOutdated,
    /// [`Action::Save`] has failed, and its retry is due.
    CopyOutdated,
    /// A probe has changed its verdict.
    Probed(Verdict),
    /// The node ends the pod.
    Failed(PodFailure),
    /// The machine shuts down.
    Suspended(Suspension),
    /// A step has started a container, or failed to.
    Progress(Progress),
    /// The one action at a time has ended.
    Ended(Outcome),
    /// The answer to [`Action::Report`]: the pod as the API then has it.
    Reported(Box<Result<Option<Pod>, ApiError>>),
    /// The answer to [`Action::Delete`].
    Deleted(Result<(), ApiError>),
}

/// How an action ended.
#[derive(Debug)]
pub enum Outcome {
    /// [`Action::Run`] and [`Action::RefreshVolumes`].
    Steps {
        /// Whether to go on.
        ended: Ended,
        /// When a token in a volume wants to be renewed.
        renew_at: Option<SystemTime>,
    },
    /// [`Action::Stop`]: whether all has stopped.
    Stopped(bool),
    /// [`Action::TearDown`]: whether no volume is left.
    TornDown(bool),
}

/// Why the node ends a pod that somebody still wants: `status.reason` and `status.message`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodFailure {
    /// `Evicted`, `DeadlineExceeded`, ...
    pub reason: String,
    /// For people.
    pub message: String,
    /// Seconds that its containers get at most; `None`: as the pod says.
    pub grace: Option<u64>,
    /// The node lacked something; the pod did nothing wrong. Jobs count such failures apart.
    pub is_disruption: bool,
}

/// What the machine's shutdown means for a pod. It stays wanted, and the next agent starts it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspension {
    /// Its containers go on, but none is started.
    Hold,
    /// Its containers end within at most this many seconds.
    Stop(u64),
}

/// What the worker has to do. `Run`, `RefreshVolumes`, `Stop` and `TearDown` never run beside each other, and end with
/// [`Event::Ended`].
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Ask the runtime for the pod's sandboxes and containers.
    Observe,
    /// Carry out steps in order.
    Run(Vec<Step>),
    /// Bring the files of volumes up to date.
    RefreshVolumes,
    /// End all containers with this grace in seconds, then the sandboxes.
    Stop(u64),
    /// Unmount and remove the pod's volumes.
    TearDown,
    /// Let the running action end early.
    Cancel,
    /// Write a status to the API that shows the first one now.
    Report(Box<(PodStatus, PodStatus)>),
    /// Remove the pod from the API.
    Delete,
    /// Keep a copy of the pod for times without a server.
    Save,
    /// Record the ids of the containers that are being replaced.
    SaveReplaced(Vec<String>),
    /// Watch the objects that the pod's volumes show.
    Watch,
    /// Write an event, about a container when it is named.
    Record {
        /// Container name.
        container: Option<String>,
        /// `type`.
        kind: EventType,
        /// `reason`.
        reason: &'static str,
        /// For people.
        message: String,
    },
    /// Remove what is left: the pod is gone.
    Finish,
}
