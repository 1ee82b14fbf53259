//! The version of Kubernetes that Coracle implements. Generators and test kits read the same file.
//!
//! Until the cluster version rises, the API is that of [`EMULATED_MINOR`], so that the previous release understands all that is
//! stored. Whatever came later has a column or a check with the minor version that turned it on by default; see [`serves`].

use std::cell::Cell;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};

use const_format::concatcp;
use tokio::sync::Notify;

/// As upstream's tag.
pub const RELEASE: &str = include_str!("kubernetes-version").trim_ascii_end();
/// What follows the tag in a reported version.
pub const BUILD_SUFFIX: &str = "+coracle";
/// What the kubelet and `coracle version` report.
pub const GIT_VERSION: &str = concatcp!(RELEASE, BUILD_SUFFIX);
/// That of [`RELEASE`].
pub const MINOR: u32 = minor_of(RELEASE);
/// Without the patch version.
pub const SERIES: &str = concatcp!("1.", MINOR);
/// The `User-Agent` of the kubelet's probes.
pub const PROBE_AGENT: &str = concatcp!("kube-probe/", SERIES);
/// That of its hooks.
pub const LIFECYCLE_AGENT: &str = concatcp!("kube-lifecycle/", SERIES);

/// The version of Kubernetes that the previous release implements, as upstream's tag.
pub const EMULATED_RELEASE: &str = include_str!("kubernetes-emulated-version").trim_ascii_end();
/// That of [`EMULATED_RELEASE`].
pub const EMULATED_MINOR: u32 = minor_of(EMULATED_RELEASE);
/// The first cluster version in which the API is that of [`MINOR`].
pub const CLUSTER_VERSION: u32 = 4;
/// The header in which a server reports [`served`] to nodes, with every response.
pub const SERVED_HEADER: &str = "coracle-kubernetes-minor";

static SERVED: AtomicU32 = AtomicU32::new(MINOR);
static CHANGED: Notify = Notify::const_new();

thread_local! {
    static IS_EMULATED_HERE: Cell<bool> = const { Cell::new(false) };
}

/// Every minor version that Coracle can implement has two digits. Only called at compile time.
const fn minor_of(tag: &str) -> u32 {
    match tag.as_bytes() {
        [b'v', b'1', b'.', tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'.', ..] => {
            (*tens - b'0') as u32 * 10 + (*ones - b'0') as u32
        }
        _ => panic!("a file with a version of Kubernetes must hold a tag such as v1.30.0"),
    }
}

/// The minor version of the API in a cluster version.
#[must_use]
pub const fn minor_in(cluster_version: u32) -> u32 {
    if cluster_version >= CLUSTER_VERSION { MINOR } else { EMULATED_MINOR }
}

/// The minor version of the cluster's API, as far as this process knows. It can rise while the process runs.
#[must_use]
pub fn served() -> u32 {
    if IS_EMULATED_HERE.get() { EMULATED_MINOR } else { SERVED.load(Ordering::Acquire) }
}

/// Whether the API has what upstream turned on by default in this minor version.
#[must_use]
pub fn serves(minor: u32) -> bool {
    served() >= minor
}

/// Sets what [`served`] returns. A server takes it from the cluster version, an agent from its server. It falls only when a
/// snapshot from before the rise is restored.
pub fn set_served(minor: u32) {
    if SERVED.swap(minor, Ordering::AcqRel) != minor {
        CHANGED.notify_waiters();
    }
}

/// Returns once [`serves`] is true.
pub async fn until_served(minor: u32) {
    loop {
        let mut changed = pin!(CHANGED.notified());
        changed.as_mut().enable();
        if serves(minor) {
            return;
        }
        changed.await;
    }
}

/// While it lives, its thread sees [`EMULATED_MINOR`]. For tests, which share a process.
#[must_use]
pub struct Emulation(());

impl Emulation {
    /// Begins it.
    pub fn on_this_thread() -> Emulation {
        IS_EMULATED_HERE.set(true);
        Emulation(())
    }
}

impl Drop for Emulation {
    fn drop(&mut self) {
        IS_EMULATED_HERE.set(false);
    }
}
