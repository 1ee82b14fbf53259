//! Keeps a server from leaving the cluster with the last copy of a file.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::status::Status;
use futures::FutureExt;
use http::StatusCode;
use rand::seq::SliceRandom;

use crate::error::{Error, Result};
use crate::{Registry, Server, catalog};

/// A server that hangs must not prevent a removal.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The missing files of a namespace that are looked up on the leaving server.
const SAMPLE: usize = 32;

impl Registry {
    /// Refuses the removal of a running server while every other server lacks a file that it has.
    ///
    /// # Errors
    /// 409 with the remedy.
    pub async fn check_removal(self: &Arc<Self>, leaving: u64) -> Result<(), Status> {
        let (leaving, others): (Vec<Server>, Vec<_>) = self.host.servers().into_iter().partition(|it| it.id == leaving);
        let Some(leaving) = leaving.first().filter(|_| catalog::has_images(self.backend.store())) else {
            return Ok(());
        };
        let ask = async |server: &Server| {
            let answer = if server.id == self.host.id() {
                self.needs(leaving.id).boxed()
            } else {
                self.request_needs(server, leaving.id).boxed()
            };
            tokio::time::timeout(TIMEOUT, answer).await.ok()?.ok()
        };
        let mut answers = Vec::new();
        for server in &others {
            answers.extend(ask(server).await);
        }
        // No server can answer while it cannot reach the leaving one, whose removal must then be possible.
        if answers.is_empty() || answers.contains(&false) {
            return Ok(());
        }
        let why = format!(
            "no other server has all the pushed images of {} yet; wait until they are copied, or see `coracle status` on the other servers",
            leaving.name
        );
        Err(Status::new(StatusCode::CONFLICT, "Conflict", why))
    }

    /// Whether this server lacks a file that another one has.
    pub(crate) async fn needs(self: &Arc<Self>, other: u64) -> Result<bool> {
        let other = self.other_servers().into_iter().find(|server| server.id == other).ok_or(Error::UnknownPath)?;
        self.backend.barrier().await?;
        for (space, _) in catalog::heads(self.backend.store())? {
            let mut missing = self.inspect(&space, |this, space, catalog| this.missing(space, &catalog)).await?;
            missing.shuffle(&mut rand::rng());
            for blob in missing.iter().take(SAMPLE) {
                if self.probe(&other, &space, &blob.digest).await?.is_some() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
