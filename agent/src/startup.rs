//! A node whose machine keeps it from starting registers as NotReady with the cause, and retries until the cause is gone.

use std::error::Error;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::{ApiError, Client, PatchKind};
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{self, Code, Finding};
use coracle_kubelet::AgentConfig;
use coracle_kubelet::lifecycle::observed::api_time;
use coracle_kubelet::node::{self, Machine};
use coracle_runtime::Embedded;
use k8s_openapi::api::core::v1::Node;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio_util::sync::CancellationToken;

/// Shorter than the grace period of the node life cycle controller, since the report is the node's only heartbeat.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// Until the first report has arrived.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A server replaces this entry with its own finding if its node ends.
const KEY: Code = Code::Start;

/// The start of one node.
pub(crate) struct Startup<'a> {
    pub config: &'a AgentConfig,
    pub client: &'a Client,
    pub shutdown: &'a CancellationToken,
}

impl Startup<'_> {
    /// Waits until the machine passes [`crate::machine_check`]. `None`: the process is stopping.
    pub async fn check_machine(&self) -> Option<()> {
        self.persist(|| async {
            let data_dir = self.config.data_dir.clone();
            let facts = coracle_tasks::spawn_blocking(move || crate::machine_check::facts(&data_dir)).await;
            let facts = facts.map_err(|error| failure(&error))?;
            let lacking = facts.into_iter().filter(|fact| !fact.optional).find_map(|fact| {
                Some(Finding::blocking(format!("the check \"{}\" failed: {}", fact.name, fact.lack?), fact.remedy))
            });
            lacking.map_or(Ok(()), Err)
        })
        .await
    }

    /// Repeats one step of the start until it succeeds. `None`: the process is stopping.
    pub async fn step<T, E: Error, F: Future<Output = Result<T, E>>>(&self, attempt: impl Fn() -> F) -> Option<T> {
        self.persist(|| {
            let attempt = attempt();
            async { attempt.await.map_err(|error| failure(&error)) }
        })
        .await
    }

    async fn persist<T, F: Future<Output = Result<T, Finding>>>(&self, attempt: impl Fn() -> F) -> Option<T> {
        loop {
            let finding = match attempt().await {
                Ok(value) => {
                    self.config.findings.set(KEY, None);
                    return Some(value);
                }
                Err(finding) => finding,
            };
            self.config.findings.set(KEY, Some(Finding { code: Code::NodeStartFailed.into(), ..finding }));
            let report = async {
                while let Err(error) = Box::pin(self.report()).await {
                    tracing::debug!(%error, "failed to update the node status");
                    tokio::time::sleep(REPORT_INTERVAL).await;
                }
                std::future::pending::<()>().await;
            };
            let _ = self.shutdown.run_until_cancelled(tokio::time::timeout(RETRY_INTERVAL, report)).await?;
        }
    }

    /// Writes the findings to the Node, which is created if need be.
    async fn report(&self) -> Result<(), ApiError> {
        let (config, api) = (self.config, self.client.clone().with_user_agent("coracle-kubelet"));
        let path = format!("/api/v1/nodes/{}", config.node_name);
        let held: Option<Node> = optional(api.get(&path).await)?;
        let wanted = node::node(&node::Input {
            config,
            machine: &Machine::read(&config.data_dir, &Embedded::own_version()),
            ips: &config.node_ips,
            runtime: Err("the node has not started".to_owned()),
            pressure: Default::default(),
            images: &[],
            old: held.as_ref().and_then(|node| node.status.as_ref()),
            now: api_time(SystemTime::now()),
        });
        let _: IgnoredAny = if held.is_some() {
            let body = json!({"status": {"conditions": wanted.status.unwrap_or_default().conditions}});
            api.patch(&format!("{path}/status"), PatchKind::Strategic, &body).await?
        } else {
            api.create("/api/v1/nodes", &wanted).await?
        };
        findings::publish(&api, &path, &config.findings, held.as_ref()).await
    }
}

fn failure(error: &dyn Error) -> Finding {
    let what = format!("the node cannot start: {}", explain(error));
    Finding::blocking(what, "fix the cause; `coracle check-config` lists the missing requirements")
}
