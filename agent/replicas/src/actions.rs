//! Each order. All of this blocks, and runs under the lock of the copy.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_network::replication::PORTS;
use coracle_volume_types::Place;
use coracle_volume_types::deleted::Origin;
use coracle_volume_types::replicated::{Action, DATA, Disk, Endpoint};

use crate::backing::{self, Backing, Lengths, Loops};
use crate::engine::{Change, Device};
use crate::file_system::{FileSystem, MountTable};
use crate::machine::{Connection, Lock, Machine, Scope, Session};
use crate::rules::{self, Refusal};
use crate::service::Shared;
use crate::slot::{Slot, WORK_TIMEOUT};
use crate::{Error, prerequisites, program};

/// The name of the work of [`Action::Create`].
pub(crate) const CREATION: &str = "the allocation of the copy";
/// How often a transfer checks that its volume has not been given up.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The copy that a request is about.
pub(crate) struct Target<'a> {
    pub shared: &'a Shared,
    pub slot: &'a Arc<Slot>,
    pub lock: &'a Lock,
    pub volume: &'a str,
    pub id: &'a str,
}

impl Target<'_> {
    pub fn folder(&self) -> PathBuf {
        self.shared.storage.folder().join(self.folder_name())
    }

    pub fn perform(&self, action: &Action) -> Result<(), Error> {
        let machine = self.machine();
        let session = machine.session(self.id)?;
        let up = || -> Result<(&Session, Device), Error> {
            let session = session.as_ref().ok_or(Refusal::Down)?;
            let device = machine.device(session)?.ok_or(Refusal::Down)?;
            rules::check(action, device, self.file_system(session).is_mounted(&MountTable::read("self")?))?;
            Ok((session, device))
        };
        match action {
            Action::Create { bytes } => self.create(Lengths::of(*bytes)?).and_then(|()| self.attach(session.as_ref())),
            Action::Attach => self.attach(session.as_ref()),
            Action::Connect { peer, discards } => up().and_then(|up| self.connect(up, peer, *discards)),
            Action::Isolate => up().and_then(|(session, device)| machine.isolate(self.lock, session, device)),
            Action::Initialize => match up()? {
                (_, device) if device.disk == Disk::UpToDate => Ok(()),
                (session, _) => self.change(session, Change::Initialize),
            },
            Action::Promote { is_new } => self.promote(up()?, false, *is_new),
            Action::ContinueAlone { is_new } => self.promote(up()?, true, *is_new),
            Action::Demote => self.demote(up()?),
            Action::GiveUp => self.give_up(session.as_ref()),
            Action::Extend { bytes } => self.extend(Lengths::of(*bytes)?),
            Action::Resize => self.resize(up()?),
            Action::Import { name, .. } | Action::Export { name, .. } if self.has_begun(name) => Ok(()),
            Action::Import { name, from } => self.import(up()?.0, name, from),
            Action::Export { name, to } => self.export(up()?.0, name, to),
            Action::Remove { keeps_for } => {
                self.give_up(session.as_ref()).and_then(|()| self.remove(keeps_for.as_deref()))
            }
        }
    }

    fn create(&self, lengths: Lengths) -> Result<(), Error> {
        require_prerequisites()?;
        let (machine, storage, name) = (self.shared.machine.clone(), self.shared.storage.clone(), self.folder_name());
        self.slot.run(self.machine(), CREATION, move |lock| {
            storage.create(&name, lengths.total(), |folder| {
                let backing = Backing(folder);
                backing.allocate(lengths)?;
                machine.engine.create_metadata(lock, &backing.metadata())
            })
        })
    }

    fn attach(&self, earlier: Option<&Session>) -> Result<(), Error> {
        let machine = self.machine();
        if let Some(earlier) = earlier {
            if machine.device(earlier)?.is_some() {
                return Ok(());
            }
            machine.remove_device(self.lock, earlier)?;
        }
        require_prerequisites()?;
        *self.slot.transfer.lock() = None;
        let session = self.begin_session()?;
        let attached = Backing(&session.folder)
            .open(self.lock)
            .and_then(|(image, metadata)| self.change(&session, Change::Attach { image: &image, metadata: &metadata }));
        if attached.is_ok() {
            self.file_system(&session).limit_dirty_pages();
        } else if !matches!(attached, Err(Error::Timeout { .. })) {
            // What stays is removed by the next attempt.
            let _ = machine.remove_device(self.lock, &session);
        }
        attached
    }

    fn begin_session(&self) -> Result<Session, Error> {
        let machine = self.machine();
        let folder = self.folder().canonicalize().map_err(Error::io("open", self.folder()))?;
        let lock = machine.lock(Scope::Machine, program::TIMEOUT)?;
        machine.link_helper()?;
        machine.engine.load(&lock, &machine.helper())?;
        let (sessions, address) = (machine.sessions(), self.shared.network.address());
        let is_taken = |port: u16| {
            let probe = TcpListener::bind((address.clone().unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port));
            probe.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        };
        let mut free = PORTS.filter(|port| sessions.iter().all(|it| it.port != *port) && !is_taken(*port));
        let session = Session {
            volume: self.volume.to_owned(),
            id: self.id.to_owned(),
            instance: self.shared.instance.clone(),
            pods_dir: self.shared.storage.pods_dir().to_owned(),
            folder,
            port: free.next().ok_or(Error::NoPort)?,
            key: hex::encode(rand::random::<[u8; 16]>()),
            connection: None,
        };
        machine.save(&session).map(|()| session)
    }

    fn connect(&self, (session, device): (&Session, Device), peer: &Endpoint, discards: bool) -> Result<(), Error> {
        let (machine, own) = (self.machine(), SocketAddr::new(self.shared.network.address()?, session.port));
        machine.isolate(self.lock, session, device)?;
        let connection = Connection { own, peer: peer.clone() };
        machine.save(&Session { connection: Some(connection.clone()), ..session.clone() })?;
        if let Err(error) = tokio::runtime::Handle::current().block_on(self.shared.admit_peers()) {
            // An address that the network refuses must not stay in the list for all copies.
            machine.save(&Session { connection: None, ..session.clone() })?;
            return Err(error);
        }
        self.change(session, Change::Connect { connection: &connection, discards })
    }

    /// Nothing is written before the thaw, so a full disk does not prevent it.
    fn promote(&self, (session, device): (&Session, Device), is_forced: bool, is_new: bool) -> Result<(), Error> {
        if !device.is_primary {
            self.change(session, Change::Promote { is_forced })?;
        } else if device.is_frozen {
            self.change(session, Change::Thaw)?;
        }
        if is_new || self.file_system(session).is_mounted(&MountTable::read("self")?) {
            return Ok(());
        }
        self.mount(session)
    }

    fn mount(&self, session: &Session) -> Result<(), Error> {
        self.slot.run(self.machine(), "the mount", self.on_device(session, |file_system, _| file_system.mount())?)
    }

    fn demote(&self, (session, device): (&Session, Device)) -> Result<(), Error> {
        if !device.is_primary {
            return Ok(());
        }
        self.file_system(session).require_unused()?;
        self.slot.run(
            self.machine(),
            "the unmount",
            self.on_device(session, |file_system, _| file_system.unmount())?,
        )?;
        // udev may have the device open for a moment.
        let demoted = program::retry(WORK_TIMEOUT, || self.change(session, Change::Demote));
        if demoted.is_err() {
            self.mount(session)?;
        }
        demoted
    }

    fn give_up(&self, session: Option<&Session>) -> Result<(), Error> {
        session.map_or(Ok(()), |session| self.machine().give_up(self.lock, session))
    }

    fn extend(&self, lengths: Lengths) -> Result<(), Error> {
        let (storage, folder) = (self.shared.storage.clone(), self.folder());
        self.slot.run(self.machine(), "the extension of the copy", move |lock| {
            let folder = folder.canonicalize().map_err(Error::io("open", &folder))?;
            let backing = Backing(&folder);
            let lack = lengths.total().saturating_sub(backing.total());
            let _room = (lack > 0).then(|| storage.grant(lack)).transpose()?;
            backing.allocate(lengths)?;
            backing.refresh(lock)
        })
    }

    fn resize(&self, (session, device): (&Session, Device)) -> Result<(), Error> {
        let (file_system, bytes) = (self.file_system(session), Backing(&session.folder).usable_bytes(&Loops::read()));
        if file_system.device_bytes() < bytes {
            self.change(session, Change::Resize { is_connected: device.is_connected() })?;
            // The device grows when the peer has sent its new size.
            program::wait_until(WORK_TIMEOUT, || file_system.device_bytes() >= bytes);
        }
        let grow = self.on_device(session, |file_system, lock| {
            file_system.grow(lock).map(|()| Backing(&file_system.session.folder).fill_holes())
        })?;
        self.slot.run(self.machine(), "the growth of the file system", grow)
    }

    fn import(&self, session: &Session, name: &str, from: &Place) -> Result<(), Error> {
        self.file_system(session).require_unused()?;
        let (storage, from) = (self.shared.storage.clone(), self.shared.storage.unused(from)?);
        let work = self.on_device(session, move |file_system, lock| {
            while_serving(file_system, |is_serving| {
                storage.require_source(&from)?;
                file_system.format(lock)?;
                Ok(storage.import(&from, &file_system.point(), is_serving)?)
            })
        })?;
        self.slot.begin_transfer(self.machine(), name, work)
    }

    fn export(&self, session: &Session, name: &str, to: &Place) -> Result<(), Error> {
        let storage = self.shared.storage.clone();
        let to = storage.unused(to)?;
        storage.require_unused(&self.file_system(session).point().join(DATA))?;
        let work = self.on_device(session, move |file_system, _| {
            let (data, bytes) = (file_system.point().join(DATA), file_system.device_bytes());
            while_serving(file_system, |is_serving| Ok(storage.export(&data, &to, bytes, is_serving)?))
        })?;
        self.slot.begin_transfer(self.machine(), name, work)
    }

    fn remove(&self, keeps_for: Option<&str>) -> Result<(), Error> {
        *self.slot.transfer.lock() = None;
        let (storage, folder) = (self.shared.storage.clone(), self.folder());
        let origin = keeps_for.and_then(|claim| claim.split_once('/')).map(|(namespace, claim)| Origin {
            namespace: namespace.to_owned(),
            claim: claim.to_owned(),
            volume: self.volume.to_owned(),
            ..Origin::default()
        });
        self.slot.run(self.machine(), "the removal of the copy", move |_| {
            let backing = Backing(&folder);
            if let Some(origin) = origin {
                storage.keep(&folder, backing.total(), origin)?;
                if backing.image().exists() {
                    return Err(Error::NotKept(folder));
                }
            }
            backing.remove()
        })?;
        // Only the file that stands in for a mount point can go this way.
        let _ = std::fs::remove_file(self.machine().mounts.join(self.volume));
        Ok(())
    }

    fn has_begun(&self, name: &str) -> bool {
        self.slot.transfer.lock().as_ref().is_some_and(|transfer| transfer.name == name)
    }

    /// Prepares work for another thread, which has the device open until it ends.
    fn on_device<T, W>(
        &self,
        session: &Session,
        work: W,
    ) -> Result<impl FnOnce(&Lock) -> Result<T, Error> + Send + use<T, W>, Error>
    where
        W: FnOnce(&FileSystem<'_>, &Lock) -> Result<T, Error> + Send + 'static,
    {
        let device = self.file_system(session).open_device()?;
        let (machine, session) = (self.shared.machine.clone(), session.clone());
        Ok(move |lock: &Lock| {
            let _device = device;
            work(&FileSystem { machine: &machine, session: &session }, lock)
        })
    }

    fn change(&self, session: &Session, change: Change<'_>) -> Result<(), Error> {
        self.machine().engine.change(self.lock, session, change)
    }

    fn file_system<'a>(&'a self, session: &'a Session) -> FileSystem<'a> {
        FileSystem { machine: self.machine(), session }
    }

    fn machine(&self) -> &Machine {
        &self.shared.machine
    }

    fn folder_name(&self) -> String {
        backing::folder_name(self.volume, self.id)
    }
}

fn require_prerequisites() -> Result<(), Error> {
    prerequisites().into_iter().next().map_or(Ok(()), |obstacle| Err(Error::Obstacle(obstacle)))
}

/// Runs a transfer, which gets a cheap test of whether to continue. Giving up can complete a sync whose data is lost, so the result
/// counts only if the device still has data afterwards.
fn while_serving(
    file_system: &FileSystem<'_>,
    transfer: impl FnOnce(&dyn Fn() -> bool) -> Result<PathBuf, Error>,
) -> Result<String, Error> {
    let has_data = || matches!(file_system.machine.device(file_system.session), Ok(Some(device)) if device.has_data());
    let checked = Cell::new(Instant::now());
    let result = transfer(&|| {
        if checked.get().elapsed() < CHECK_INTERVAL {
            return true;
        }
        checked.set(Instant::now());
        has_data()
    });
    if has_data() { result.map(|path| path.display().to_string()) } else { Err(Error::GivenUp) }
}
