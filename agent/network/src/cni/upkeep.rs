//! What plug-ins are called for outside of the start and end of a pod.

use std::path::Path;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding};
use futures::{FutureExt, StreamExt};

use super::config::{Chain, ConfigError};
use super::exec::{self, CallError};
use super::protocol::Caller;
use super::record::{self, Record, State};
use super::{ACTIVE_FILE, Cni, FOLDER, netns};
use crate::NetworkError;

/// The folders need not exist, so they are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// On the built-in network while no installer has created the folder, as on most nodes. A new pod does not wait for a poll.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// While STATUS succeeds it is called in one of so many polls.
const STATUS_EVERY: u32 = 10;
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The codes of STATUS by which a plug-in says that it cannot attach pods.
const UNAVAILABLE: [u32; 2] = [50, 51];
/// First and longest delay before DEL or GC is tried again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));
const CONCURRENCY: usize = 4;
/// A sandbox of a configuration that has been replaced is given up after so many attempts of DEL.
const MAX_FAILURES: u32 = 10;
/// Of one call by `coracle uninstall`, which has stopped the daemons that plug-ins wait for.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Cni {
    /// Follows the configuration and the plug-ins' STATUS.
    pub(crate) async fn follow_configuration(&self) {
        if !self.options.is_enabled {
            return;
        }
        let (mut last, mut had_failed, mut polls) = (None, false, 0_u32);
        loop {
            let (published, configuration) = (self.publish(), self.configuration());
            let finding = match (&configuration, published.and(self.activate())) {
                (_, Err(error)) => Some(Finding::new(explain(&error), "make its directory writable")),
                // The node stays Ready, since installers wait for that before they apply the plug-in.
                (Err(error), Ok(false)) if self.is_awaited() => {
                    Some(Finding { blocking: false, ..unusable(error, true) })
                }
                (Ok(_), _) | (Err(ConfigError::Missing(_)), Ok(false)) => None,
                (Err(error), _) if self.is_delegate => Some(Finding { blocking: false, ..unusable(error, true) }),
                (Err(error), Ok(is_active)) => Some(unusable(error, is_active)),
            };
            // A file that is being written is broken for a moment.
            if std::mem::replace(&mut had_failed, finding.is_some()) || finding.is_none() {
                self.findings.set(Code::CniConfigUnusable, finding);
            }
            let chain = configuration.ok();
            if chain != last {
                self.wake.notify_one();
                (last, polls) = (chain, 0);
            }
            if polls.is_multiple_of(STATUS_EVERY) {
                let finding = self.status(last.as_ref()).await;
                polls = if finding.is_some() { STATUS_EVERY - 3 } else { 0 };
                self.findings.set(Code::CniNotReady, finding);
            }
            polls += 1;
            let is_idle = self.is_delegate && self.extension_folder().is_none();
            tokio::time::sleep(if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    async fn status(&self, chain: Option<&Chain>) -> Option<Finding> {
        let caller = Caller { timeout: self.options.timeout.min(STATUS_TIMEOUT), ..self.caller(chain?) };
        let error = caller.status().await.err()?;
        let blocking = matches!(&*error.source, CallError::Reported { code, .. } if UNAVAILABLE.contains(code));
        Some(Finding { blocking, ..Finding::new(explain(&error), "check the plug-in's pod on this node and its log") })
    }

    /// Checks the pods of the last agent once; then runs DEL and GC until they succeed, whenever there is a reason.
    pub(crate) async fn clean_up(&self) {
        let attached = self.select(|record| record.state == State::Attached);
        let checks = Vec::from_iter(attached.into_iter().map(|record| self.check(record).boxed()));
        let checks = futures::stream::iter(checks).buffer_unordered(CONCURRENCY).collect::<()>().boxed();
        tokio::join!(checks, async {
            let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
            loop {
                let (is_released, is_collected) = (self.retry_deletions().await, self.collect_garbage().await);
                if is_released && is_collected {
                    backoff.reset();
                    self.wake.notified().await;
                } else {
                    let _ = tokio::time::timeout(backoff.delay(), self.wake.notified()).await;
                }
            }
        });
    }

    /// A failure is only reported: plug-ins also complain about harmless differences, such as a bridge's new hardware address.
    async fn check(&self, record: Record) {
        let _turn = self.turn(&record.pod.uid).await;
        let is_attached = self.records.lock().get(&record.id).is_some_and(|now| now.state == State::Attached);
        if is_attached && let Err(error) = self.caller(&record.chain).check(&record).await {
            self.warn(&record.pod, "FailedNetworkCheck", &error);
        }
    }

    /// Returns whether no sandbox waits any more.
    async fn retry_deletions(&self) -> bool {
        let attempts = Vec::from_iter(
            self.select(Record::is_released).into_iter().map(|record| self.retry_deletion(record).boxed()),
        );
        let outcomes: Vec<_> = futures::stream::iter(attempts).buffered(CONCURRENCY).collect().boxed().await;
        let errors: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
        let finding = errors.first().map(|error| {
            let what = format!("{} ended pods may still hold addresses: {}", errors.len(), explain(error));
            Finding::new(what, "repair the plug-in; the call is retried")
        });
        self.findings.set(Code::CniTeardownFailed, finding);
        errors.is_empty()
    }

    async fn retry_deletion(&self, record: Record) -> Result<(), NetworkError> {
        let _turn = self.turn(&record.pod.uid).await;
        let Some(record) = self.records.lock().get(&record.id).cloned() else { return Ok(()) };
        let Err(error) = self.delete(record.clone()).await else { return Ok(()) };
        let is_replaced = !self.options.is_enabled
            || self.is_delegate != record.is_extension
            || self.configuration().is_ok_and(|chain| chain != record.chain);
        if is_replaced && record.failures + 1 >= MAX_FAILURES {
            let (pod, error) = (format!("{}/{}", record.pod.namespace, record.pod.name), explain(&error));
            tracing::warn!(pod, error, "giving up releasing a pod from a CNI configuration that has been replaced");
            return self.forget(&record);
        }
        Err(error)
    }

    /// Returns whether that is done. It does not queue for the lock: pods would wait behind it for one whose plug-in hangs.
    async fn collect_garbage(&self) -> bool {
        let Ok(chain) = self.configuration() else { return true };
        let Ok(_alone) = self.operations.try_write() else { return false };
        let valid = self.select(|record| !record.is_released() && record.chain.name == chain.name);
        let valid: Vec<String> = valid.into_iter().map(|record| record.id).collect();
        let error = self.caller(&chain).collect_garbage(&valid).await.err();
        let remedy = "repair the plug-in, or set disableGC in its configuration";
        self.findings.set(Code::CniGcFailed, error.as_ref().map(|error| Finding::new(explain(error), remedy)));
        error.is_none()
    }
}

fn unusable(error: &ConfigError, is_active: bool) -> Finding {
    if is_active {
        let remedy = "install or repair the network plug-in, or return to the built-in network with --disable cni";
        Finding::blocking(format!("pods cannot be attached: {}", explain(error)), remedy)
    } else {
        let remedy = "complete the installation of the network plug-in, or ignore it with --disable cni";
        Finding::new(format!("pods stay on the built-in network: {}", explain(error)), remedy)
    }
}

/// Releases the pods of a stopped instance; by DEL if the calling thread `is_in_its_namespace`. Blocking. A plug-in that fails is
/// only logged, since its daemon has ended with the pods.
pub(crate) fn teardown(agent_dir: &Path, is_in_its_namespace: bool) -> Result<(), NetworkError> {
    let folder = agent_dir.join(FOLDER);
    let mut is_responsive = is_in_its_namespace;
    let mut outcome = Ok(());
    for record in record::load(&folder)? {
        if record.state == State::Interrupted {
            exec::await_orphans(&record.id);
        }
        if is_responsive {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|source| NetworkError::Kernel { step: "run CNI plug-ins".into(), source })?;
            let caller = Caller { chain: &record.chain, bin_dirs: &record.bin_dirs, timeout: TEARDOWN_TIMEOUT };
            if let Err(error) = runtime.block_on(caller.delete(&record)) {
                is_responsive = !matches!(*error.source, CallError::Timeout(_));
                tracing::warn!(pod = record.pod.name, error = explain(&error), "failed to release a pod's network");
            }
        }
        outcome = outcome.and(netns::unpin(&record.id)).and(record.remove(&folder));
    }
    outcome.and(record::remove_file(folder.join(ACTIVE_FILE))).and(super::delegate::withdraw(agent_dir, false))
}
