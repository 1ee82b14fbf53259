//! The two ends of a move.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use coracle_host::tree::{self, Sender};
use coracle_volume_types::{Place, Reply};

use super::{Work, WorkError, existing, require_unused};
use crate::VolumeError;
use crate::consistent_copy::{Pace, metered};

impl Work<'_> {
    pub(super) fn send(&self, path: &Path, is_last: bool) -> Result<Reply, WorkError> {
        if is_last {
            require_unused(self.node, path)?;
        }
        let known = self.workspace.sender.lock().take();
        // Only the first pass reads everything, so only it has a percentage.
        let total = if known.is_none() && !is_last { self.survey(path)?.bytes } else { 0 };
        let mut sender = known.map_or_else(|| Sender::new(path), Ok).map_err(VolumeError::io("open", path))?;
        let check = || self.workspace.check();
        let mut output = self.workspace.pipe.writer(&check);
        sender.pass(!is_last, &mut output, &mut |progress| {
            let percent = progress.written.saturating_mul(100).checked_div(total).map_or(99, |percent| percent.min(99));
            self.workspace.percent.store(u8::try_from(percent).unwrap_or_default(), Ordering::Relaxed);
            check()
        })?;
        output.finish().map_err(|_| WorkError::Lost)?;
        *self.workspace.sender.lock() = Some(sender);
        Ok(Reply::Done)
    }

    pub(super) fn receive(&self) -> Result<Reply, WorkError> {
        let (target, check) = (&self.first()?.1.data, || self.workspace.check());
        let (mut input, mut pace) = (self.workspace.pipe.reader(&check), Pace::new(self.node, target));
        metered(
            |meter| tree::receive(target, &mut input, meter),
            |progress| {
                check().map_err(|_| crate::consistent_copy::Failure::Cancelled)?;
                pace.check_room(progress, 0).and_then(|()| pace.sync_in_steps(progress))
            },
        )?;
        Ok(Reply::Done)
    }

    pub(super) fn digest(&self, place: Option<&Place>) -> Result<Reply, WorkError> {
        let path = match place {
            Some(place) => existing(self.host, place)?,
            None => self.first()?.1.data.clone(),
        };
        let digest: io::Result<u128> = tree::digest(&path, &mut |_| self.workspace.check());
        Ok(Reply::Digest(format!("{:032x}", digest.map_err(VolumeError::io("read", &path))?)))
    }
}
