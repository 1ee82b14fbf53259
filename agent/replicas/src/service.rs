//! The node's responses to the leader: reports, the overview, and the dispatch of orders.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_common::instance::Instance;
use coracle_network::replication::Replication;
use coracle_volume_types::replicated::{
    ANY_COPY, Action, Endpoint, Link, Live, Overview, Report, Request, State, WATCH_MAX,
};
use coracle_volumes::replicated::Storage;

use crate::actions::{CREATION, Target};
use crate::backing::{self, Backing, Loops};
use crate::engine::{Device, Devices};
use crate::file_system::{FileSystem, MountTable};
use crate::machine::{Machine, Scope, Session, read_number, remove_file};
use crate::slot::Slots;
use crate::{Error, prerequisites, program, rules};

/// The leader treats a node that cannot report as silent, so a longer wait would gain nothing.
const LOCK_TIMEOUT: Duration = Duration::from_millis(2500);
/// How often a waiting overview reads the kernel's state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For the disk of the storage folder and of the programs.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// The copies of one node. Clones are one.
#[derive(Clone)]
pub struct Replicas(Arc<Shared>);

pub(crate) struct Shared {
    pub machine: Arc<Machine>,
    /// Its scoped name.
    pub instance: String,
    pub storage: Storage,
    pub network: Replication,
    slots: Slots,
    /// It is held while the list of peers is read and applied.
    admission: tokio::sync::Mutex<()>,
    /// It is held while the overview examines the disks, so that a stuck one takes only one thread.
    examination: Arc<tokio::sync::Mutex<()>>,
}

impl Replicas {
    #[must_use]
    pub fn new(data_dir: &Path, storage: Storage, network: Replication) -> Self {
        let (machine, instance) = (Arc::new(Machine::this()), Instance::of(data_dir).scoped_name());
        let (slots, admission, examination) = Default::default();
        Self(Arc::new(Shared { machine, instance, storage, network, slots, admission, examination }))
    }

    /// Takes over the copies that an earlier agent has left up. It is to be called before any request.
    pub async fn resume(&self) {
        if !self.0.machine.folder.exists() {
            return;
        }
        let resumed = self.blocking(|Shared { machine, instance, .. }| {
            remove_file(&machine.stop_marker(instance))?;
            if machine.sessions_of(instance).is_empty() {
                return Ok(());
            }
            // An upgrade may have moved the binary.
            let lock = machine.lock(Scope::Machine, program::TIMEOUT)?;
            machine.link_helper()?;
            machine.engine.load(&lock, &machine.helper())
        });
        if let Err(error) = resumed.await {
            tracing::warn!(error = explain(&error), "failed to take over the copies of replicated volumes");
        }
    }

    /// Closes all ports if no copy is connected, as after a reboot. Otherwise the network has kept its list.
    pub async fn close_unused_ports(self) {
        if self.0.machine.sessions_of(&self.0.instance).is_empty() {
            self.close_ports().await;
        }
    }

    /// Follows the order, if there is one, and reports the state afterwards.
    ///
    /// # Errors
    /// The request is invalid, or the state is not known. A failed order is part of the report.
    pub async fn respond(&self, request: Request) -> Result<Report, Error> {
        rules::validate(&request)?;
        let action = request.order.as_ref().map(|order| &order.action);
        let ends_session = matches!(action, Some(Action::GiveUp | Action::Remove { .. }));
        let report = self.blocking(move |shared| shared.respond(&request)).await;
        if ends_session {
            let this = self.clone();
            drop(coracle_tasks::spawn(async move { this.close_ports().await }));
        }
        report
    }

    /// Returns the overview once its digest differs from `since`, or after [`WATCH_MAX`].
    ///
    /// # Errors
    /// The state is not known.
    pub async fn overview(&self, since: Option<u64>) -> Result<Overview, Error> {
        let deadline = tokio::time::Instant::now() + WATCH_MAX;
        let mut changes = self.0.slots.changes.subscribe();
        loop {
            let (digest, devices) = self.blocking(Shared::digest).await?;
            if since != Some(digest) || tokio::time::Instant::now() >= deadline {
                let (obstacle, free_bytes) = self.examine().await;
                return Ok(Overview { digest, obstacle, free_bytes });
            }
            tokio::select! {
                () = tokio::time::sleep_until(deadline) => {}
                _ = changes.changed() => {}
                () = self.kernel_changes(&devices), if !devices.is_empty() => {}
            }
        }
    }

    async fn kernel_changes(&self, known: &Devices) {
        while self.0.steady_devices().is_ok_and(|devices| devices == *known) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the obstacle, and the room for a new copy.
    async fn examine(&self) -> (Option<String>, u64) {
        let examined = async {
            let turn = self.0.examination.clone().lock_owned().await;
            let examine = move |shared: &Shared| {
                let _turn = turn;
                shared.require_running()?;
                let obstacle = prerequisites().into_iter().next();
                let obstacle = obstacle.or_else(|| shared.network.address().err().map(|error| error.to_string()));
                Ok((obstacle, shared.storage.spare_bytes()?))
            };
            self.blocking(examine).await.unwrap_or_else(|error| (Some(explain(&error)), 0))
        };
        let examined = tokio::time::timeout(DISK_TIMEOUT, examined).await;
        examined.unwrap_or_else(|_| (Some("the node's disk does not respond".to_owned()), 0))
    }

    async fn close_ports(&self) {
        if let Err(error) = self.0.admit_peers().await {
            tracing::warn!(error = explain(&error), "failed to close the ports of removed copies of volumes");
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let shared = self.0.clone();
        coracle_tasks::spawn_blocking(move || work(&shared)).await.unwrap_or(Err(Error::Internal))
    }
}

impl Shared {
    /// Opens the port of each copy to its peer, and to nobody else.
    pub async fn admit_peers(&self) -> Result<(), Error> {
        let _turn = self.admission.lock().await;
        let sessions = self.machine.sessions_of(&self.instance).into_iter();
        let pairs: Vec<_> = sessions.filter_map(|it| Some((it.port, it.connection?.peer.address.ip()))).collect();
        Ok(self.network.admit(&pairs).await?)
    }

    /// Without the lock there is no report, since a command that is still running could outdate it.
    fn respond(&self, Request { volume, id, order }: &Request) -> Result<Report, Error> {
        if id == ANY_COPY {
            let state = if backing::has_any(self.storage.folder(), volume)? { State::Down } else { State::Missing };
            return Ok(Report { ticket: 0, state, failure: None });
        }
        let lock = self.machine.lock(Scope::State(id), LOCK_TIMEOUT)?;
        self.require_running()?;
        if self.machine.session(id)?.is_some_and(|it| it.volume != *volume || it.instance != self.instance) {
            return Err(Error::Invalid { field: "id", value: id.clone(), expected: "the ID of a copy of this volume" });
        }
        let slot = self.slots.get(id);
        let target = Target { shared: self, slot: &slot, lock: &lock, volume, id };
        let mut failure = None;
        if let Some(order) = order {
            failure = slot.redeem(order.ticket).and_then(|()| target.perform(&order.action)).err();
            self.slots.changes.send_replace(());
        }
        let ticket = slot.issue_ticket();
        Ok(Report { ticket, state: self.state(&target)?, failure: failure.map(|error| explain(&error)) })
    }

    /// Only a copy that is not up is looked for on the disk.
    fn state(&self, target: &Target<'_>) -> Result<State, Error> {
        if let Some(session) = self.machine.session(target.id)?
            && let Some(device) = self.machine.device(&session)?
        {
            let live = self.live(&session, device, &MountTable::read("self")?, &Loops::read());
            return Ok(State::Up(Box::new(live)));
        }
        // A copy appears when its creation has also brought it up. An error of the disk does not show that it is gone.
        let is_missing = target.slot.is_pending(CREATION) || matches!(target.folder().try_exists(), Ok(false));
        Ok(if is_missing { State::Missing } else { State::Down })
    }

    fn live(&self, session: &Session, device: Device, table: &MountTable, loops: &Loops) -> Live {
        let address = self.network.address().ok().map(|address| SocketAddr::new(address, session.port));
        // A connection from an address that the node has lost leads nowhere, and the leader must replace it.
        let connection = session.connection.as_ref().filter(|it| address.is_none_or(|own| own == it.own));
        let is_mounted = FileSystem { machine: &self.machine, session }.is_mounted(table);
        Live {
            is_primary: device.is_primary,
            is_frozen: device.is_frozen,
            is_mounted,
            disk: device.disk,
            link: device.link,
            own: address.map(|address| Endpoint { address, key: session.key.clone() }),
            peer: connection.map(|it| it.peer.clone()),
            backing_bytes: Backing(&session.folder).usable_bytes(loops),
            mounted_bytes: if is_mounted { read_number(self.machine.size_file(session)) } else { 0 },
            transfer: self.slots.transfer(&session.id),
        }
    }

    /// Also returns the devices from which it was made, unless the node has no copy up.
    fn digest(&self) -> Result<(u64, Devices), Error> {
        let (sessions, mut hasher) = (self.machine.sessions_of(&self.instance), DefaultHasher::new());
        if sessions.is_empty() {
            return Ok((0, Devices::new()));
        }
        let (devices, table, loops) = (self.steady_devices()?, MountTable::read("self")?, Loops::read());
        for session in &sessions {
            let device = devices.get(&session.minor()).copied().flatten();
            let live = device.map(|device| self.live(session, device, &table, &loops));
            (&session.id, format!("{live:?}")).hash(&mut hasher);
        }
        Ok((hasher.finish(), devices))
    }

    /// The devices without the progress of their resyncs.
    fn steady_devices(&self) -> Result<Devices, Error> {
        let mut devices = self.machine.engine.devices()?;
        for device in devices.values_mut().flatten() {
            if let Link::Connected { percent, .. } = &mut device.link {
                *percent = None;
            }
        }
        Ok(devices)
    }

    fn require_running(&self) -> Result<(), Error> {
        if self.machine.stop_marker(&self.instance).exists() { Err(Error::Stopped) } else { Ok(()) }
    }
}
