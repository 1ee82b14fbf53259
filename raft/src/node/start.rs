//! From a data directory to a running member.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use coracle_tasks::{Critical, Task};
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::{Config, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::{Engine, Inner, Node, Options, StartError};
use crate::elections::{Contacts, WITNESS_DELAY, elections};
use crate::entry::TypeConfig;
use crate::failover::Failover;
use crate::files;
use crate::forward::Forwards;
use crate::holder::{self, Holders};
use crate::leadership::{Follower, Leader, Watches};
use crate::lease::ENGINE_TIMEOUT;
use crate::log::{Growth, Log, WeakLog};
use crate::machine::{ApplyThread, Snapshots, StateMachine};
use crate::majority::Majority;
use crate::member::{self, Hold, Identity, Member};
use crate::members::{Change, Members};
use crate::membership::Contact;
use crate::offline;
use crate::peers::Peers;
use crate::peers::client::Factory;
use crate::peers::server::Serving;
use crate::pending::Pending;
use crate::propose::{Carrier, Proposer};
use crate::read::{Reads, Rounds};
use crate::repair;
use crate::server_watch::ServerWatch;
use crate::state_hash::StateHashes;
use crate::upkeep;
use crate::view;
use crate::wal::{self, SyncFile, Wal, WalOptions};

/// The next segment of the log is not prepared earlier than this after the start.
const PREALLOCATION_DELAY: Duration = Duration::from_secs(5);
/// Between two attempts to notify the others of a new address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// The leadership of a witness, as its users see it.
static NEVER_LEADS: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// What opening the data directory yields.
struct Opened {
    lock: File,
    identity: Identity,
    wal: Wal,
    snapshots: Snapshots,
    state: view::Opened,
}

impl Node {
    /// Starts this member: a new cluster in an empty directory (or, with [`Options::join`], one that waits to be added),
    /// else where it left off.
    ///
    /// The only member of a cluster returns once every entry of the log that may have been acknowledged is applied and
    /// it leads. One of several returns when its own state is open; whether it is up to date is what
    /// [`Node::read_barrier`] reports it.
    ///
    /// # Errors
    /// The data directory is unusable, in use or damaged; see [`StartError`].
    pub async fn start(options: Options) -> Result<Node, StartError> {
        Node::start_on(options, Arc::new(crate::metrics::measured_sync)).await
    }

    /// As [`Node::start`], with the log made durable by `sync`.
    pub(crate) async fn start_on(options: Options, sync: SyncFile) -> Result<Node, StartError> {
        let opening = options.clone();
        let opened = coracle_tasks::spawn_blocking(move || open(&opening, sync)).await;
        let Opened { lock, identity, wal, snapshots, state } =
            opened.map_err(|panic| StartError::Engine(panic.to_string()))??;
        let view::Opened { store, writer, applied, view } = state;
        let identity = Arc::new(identity);
        let pending = Arc::new(Pending::new(identity.id, applied.last));
        let growth = snapshots.growth.clone();
        let snapshots = Arc::new(snapshots);
        let (hold, released) = Hold::new(lock);
        let log = Log::new(wal, growth, Some(hold.clone()));
        let broken = view.clone();
        let apply = ApplyThread::start(writer, pending.clone(), move || broken.distrust());
        let apply = Arc::new(apply.map_err(data_dir("starting a thread", &options.data_dir))?);
        let mut machine = StateMachine::new(
            apply.clone(),
            snapshots.clone(),
            pending.clone(),
            identity.clone(),
            log.clone(),
            applied,
        );
        machine.replay().await.map_err(engine)?;
        let own = Contact { name: options.name.clone(), address: options.address.clone() };
        let holders = Holders::new(identity.clone(), WeakLog::new(&log), &options);
        let peers =
            Arc::new(Peers::new(identity.clone(), holders, own, options.dial.clone(), log.wal().times().clone()));
        let config = Arc::new(config().map_err(engine)?);
        let factory = Factory { peers: peers.clone(), log: WeakLog::new(&log) };
        let raft = Engine::new(identity.id, config, factory, log.clone(), machine).await.map_err(engine)?;
        let started = begin(&raft, &peers, &options).await;
        if let Err(error) = started {
            // The first error is the one to report.
            let _ = raft.shutdown().await;
            return Err(error);
        }
        let parts = Parts { raft, store, peers, pending, log, snapshots, apply, view, hold, released };
        Ok(Node::assemble(parts, &options))
    }

    fn assemble(parts: Parts, options: &Options) -> Node {
        let Parts { raft, store, peers, pending, log, snapshots, apply, view, hold, released } = parts;
        let alone = is_sole_voter(&raft);
        let sole = Arc::new(AtomicBool::new(alone));
        let (leads, leads_watch) = watch::channel(alone);
        let first = Leader { term: 0, id: None };
        let (leader, leader_watch) = watch::channel(first);
        let (leader_id, leader_id_watch) = watch::channel(None);
        let (voter, voter_watch) = watch::channel(alone);
        let (stops, stopped) = watch::channel(None);
        let contacts = Arc::new(Contacts::new());
        let members = Arc::new(Members::new(raft.clone(), peers.clone(), leader_watch.clone()));
        let mut tasks = JoinSet::new();
        let mut spawn = |task: BoxFuture<'static, ()>| drop(tasks.spawn(Critical::Consensus.run(task)));

        let watches = Watches { leads, leader, leader_id, voter, sole: sole.clone(), stopped: stops };
        let follower = Follower {
            raft: raft.clone(),
            store: store.clone(),
            peers: peers.clone(),
            pending: pending.clone(),
            log: log.clone(),
            watches,
        };
        follower.observe();
        peers.holders.attach(&raft, &peers.own());
        spawn(Box::pin(holder::task::run(peers.clone())));
        spawn(Box::pin(follower.run()));
        let delay = if options.is_witness { WITNESS_DELAY } else { Duration::ZERO };
        spawn(Box::pin(elections(raft.clone(), contacts.clone(), peers.clone(), delay)));
        spawn(Box::pin(Failover { raft: raft.clone(), peers: peers.clone(), contacts: contacts.clone() }.run()));
        spawn(Box::pin(peers.clone().keep_in_touch()));
        spawn(Box::pin(members.clone().promote()));
        spawn(Box::pin(announce(raft.clone(), peers.clone(), members.clone())));

        let state_hashes = StateHashes::new(peers.clone(), pending.markers.clone());
        let rounds = Rounds {
            raft: raft.clone(),
            peers: peers.clone(),
            pending: pending.clone(),
            store: store.clone(),
            leader: leader_watch.clone(),
        };
        let majority = Arc::new(Majority {
            rounds: rounds.clone(),
            contacts: contacts.clone(),
            leads: leads_watch.clone(),
            sole: sole.clone(),
            lost: Mutex::default(),
        });
        spawn(Box::pin(majority.clone().run()));
        let (reads, read) = Reads::new(rounds);
        spawn(Box::pin(read));
        let carrier = Carrier {
            raft: raft.clone(),
            peers: peers.clone(),
            pending,
            majority: majority.clone(),
            leader: leader_watch.clone(),
            sole: sole.clone(),
        };
        let (proposer, gather) = Proposer::new(carrier);
        spawn(Box::pin(gather));

        let lease_granted = Arc::new(Notify::new());
        let task = |subject| Task::StoreUpkeep.owned().about(subject);
        let leases = (store.clone(), proposer.clone(), leads_watch.clone(), lease_granted.clone());
        tasks.spawn(
            task("leases").run(leases, |(store, proposer, leads, granted)| {
                upkeep::expire_leases(store, proposer, leads, granted)
            }),
        );
        let compaction = (store.clone(), proposer.clone(), options.compaction_interval);
        tasks.spawn(
            task("compaction")
                .run(compaction, |(store, proposer, interval)| upkeep::compact(store, proposer, interval)),
        );
        let parts = (raft.clone(), log.clone(), snapshots.clone(), options.log_kept);
        tasks.spawn(task("snapshots").run(parts, |(raft, log, files, kept)| upkeep::snapshots(raft, log, files, kept)));
        let weak_log = WeakLog::new(&log);
        tasks.spawn(coracle_tasks::boxed(async move {
            tokio::time::sleep(PREALLOCATION_DELAY).await;
            log.wal().allow_spares();
        }));

        let serving = Serving {
            raft: raft.clone(),
            peers: peers.clone(),
            log: weak_log,
            forwards: Forwards::default(),
            contacts,
            members: members.clone(),
            snapshot_dir: snapshots.dir.clone(),
            state_hashes,
        };
        let inner = Inner {
            id: peers.identity.id,
            raft,
            store,
            proposer,
            reads,
            majority,
            peers,
            members,
            serving: Arc::new(serving),
            leads: if options.is_witness { NEVER_LEADS.subscribe() } else { leads_watch },
            leader: leader_watch,
            leader_id: leader_id_watch,
            voter: voter_watch,
            stopped,
            sole,
            lease_granted,
            apply,
            view,
            tasks: Mutex::new(tasks),
            closing: watch::Sender::new(false),
            hold: Mutex::new(Some(hold)),
            released,
        };
        Node { inner: Arc::new(inner) }
    }
}

/// What a running node is made of.
struct Parts {
    raft: Engine,
    store: coracle_store::Store,
    peers: Arc<Peers>,
    pending: Arc<Pending>,
    log: Log,
    snapshots: Arc<Snapshots>,
    apply: Arc<ApplyThread>,
    view: view::View,
    hold: Arc<Hold>,
    released: watch::Receiver<()>,
}

fn data_dir(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StartError {
    let path = path.to_path_buf();
    move |source| StartError::DataDir { action, path, source }
}

fn engine(error: impl std::fmt::Display) -> StartError {
    StartError::Engine(error.to_string())
}

/// Opens everything on disk. Blocks.
fn open(options: &Options, sync: SyncFile) -> Result<Opened, StartError> {
    let dir = &options.data_dir;
    files::create_dir(dir).map_err(data_dir("creating", dir))?;
    let lock = member::lock(dir).map_err(data_dir("locking", dir))?;
    let lock = lock.ok_or_else(|| StartError::InUse(dir.clone()))?;
    if let Some(what) = offline::unfinished(dir) {
        return Err(StartError::Unfinished { what, path: dir.clone() });
    }
    let mut member = Member::load(dir).map_err(data_dir("reading the member's identity", dir))?;
    let wal_dir = dir.join("wal");
    if member.cluster.is_some() {
        // It had one before it was in a cluster.
        wal::must_exist(&wal_dir)?;
    }
    let wal = Wal::open(&wal_dir, WalOptions { segment_size: options.segment_size, sync })?;
    let snapshot_dir = dir.join("snapshot");
    let (state, snapshot) = repair::open_state(options, &wal)?;
    let empty = wal.last().is_none() && snapshot.is_none();
    if member.cluster.is_none() && !(options.join && empty) {
        member.cluster = Some(member::random());
        member.save(dir).map_err(data_dir("writing the member's identity", dir))?;
    }
    let growth = Arc::new(Growth::default());
    let snapshots = Snapshots::new(snapshot_dir, options.snapshot_distance, snapshot, growth);
    let (bytes, entries) = wal.size_after(snapshots.covered());
    snapshots.growth.add(bytes, entries);
    Ok(Opened { lock, identity: Identity::new(dir.clone(), member), wal, snapshots, state })
}

/// Elections are called by [`elections`] and heartbeats are triggered by [`Follower`], so the engine needs no timer.
/// Snapshots are triggered, and the log is purged, by [`upkeep::snapshots`].
fn config() -> Result<Config, openraft::ConfigError> {
    let timeout = ENGINE_TIMEOUT.as_millis() as u64;
    Config {
        cluster_name: "coracle".to_owned(),
        enable_tick: false,
        enable_elect: false,
        // The engine requires that these three rise.
        heartbeat_interval: timeout,
        election_timeout_min: timeout + 1,
        election_timeout_max: timeout + 2,
        heartbeat_min_interval: None,
        install_snapshot_timeout: 60_000,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        enable_pre_vote: Some(true),
        // [`Follower`] does this, after a time that depends on the network.
        quorum_loss_probe_interval: None,
        // A leader that was killed may have sent entries that its own log lost: only a new term makes them distinct.
        enable_leader_restore: Some(false),
        // A member without its log doesn't start ([`wal::must_exist`]). An old image that has taken over
        // ([`holder`]) is filled again.
        allow_log_reversion: Some(true),
        // Proposals come gathered: a deep queue would only cost memory.
        api_batch_capacity: Some(64),
        backoff: Some("50ms 100ms 200ms ...800ms".to_owned()),
        ..Config::default()
    }
    .validate()
}

fn is_sole_voter(raft: &Engine) -> bool {
    let metrics = raft.server_metrics();
    let now = metrics.borrow_watched();
    let mut voters = now.membership_config.voter_ids().peekable();
    voters.peek().is_some() && voters.all(|id| id == now.id)
}

/// Founds a cluster where there is none. The only voter becomes the leader, and everything in its log is applied.
async fn begin(raft: &Engine, peers: &Peers, options: &Options) -> Result<(), StartError> {
    if !raft.is_initialized().await.map_err(engine)? {
        if options.join {
            return Ok(());
        }
        let own = peers.own();
        raft.initialize(BTreeMap::from([(own.id, own.contact())])).await.map_err(engine)?;
    }
    let me = peers.identity.id;
    let alone = move |state: &openraft::RaftState<TypeConfig>| {
        let mut voters = state.membership_state.effective().voter_ids().peekable();
        voters.peek().is_some() && voters.all(|id| id == me)
    };
    if raft.with_raft_state(alone).await.map_err(engine)? {
        lead(raft).await?;
    }
    Ok(())
}

/// Makes the only voter the leader, and waits until everything in its log is applied.
async fn lead(raft: &Engine) -> Result<(), StartError> {
    // An entry of this run: once it is applied, so is everything before it.
    loop {
        match raft.write_blank().await {
            Ok(_) => return Ok(()),
            Err(RaftError::Fatal(fatal)) => return Err(engine(fatal)),
            Err(RaftError::APIError(not_leader)) => tracing::debug!(reason = %not_leader, "requesting an election"),
        }
        raft.trigger().elect(false).await.map_err(engine)?;
        let mut metrics = raft.server_metrics();
        let elected = async {
            while metrics.borrow_watched().state != ServerState::Leader {
                if metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        // Another election would only cost more syncs; the disk may be slow.
        let _ = tokio::time::timeout(ENGINE_TIMEOUT, elected).await;
    }
}

/// Notifies the others when this member has a new name or address.
async fn announce(raft: Engine, peers: Arc<Peers>, members: Arc<Members>) {
    let (mut contact, mut metrics) = (peers.own_contact(), ServerWatch::new(&raft));
    loop {
        // `peers` is the sender, so the channel stays open.
        let _ = peers.holders.state.subscribe().wait_for(|state| *state == holder::HolderState::Active).await;
        contact.borrow_and_update();
        let own = peers.own();
        let differs = {
            let now = metrics.current();
            let known = now.membership_config.membership().get_node(&own.id);
            known.is_some_and(|known| *known != own.contact())
        };
        if !differs {
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                changed = contact.changed() => if changed.is_err() { return },
            }
            continue;
        }
        match members.change(Change::Contact(own.clone())).await {
            Ok(()) => {
                tracing::info!(
                    address = own.address,
                    name = own.name,
                    "this member's address is registered with the cluster"
                );
                // It gets here with the log.
                let _ = tokio::time::timeout(ANNOUNCE_INTERVAL, metrics.changed()).await;
            }
            Err(error) => {
                tracing::warn!(%error, "this member's new address is not registered with the cluster yet");
                tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            }
        }
    }
}

/// The directory that holds the snapshots of a data directory.
pub(crate) fn snapshot_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("snapshot")
}
