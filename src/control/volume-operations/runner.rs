//! The leader's task: starts the recorded operations in their order, and removes the records of finished ones.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Api, Informers, Key, Object, Subscription};
use coracle_apimachinery::ordering::Order as _;
use coracle_apimachinery::volume::{BACKUP_SOURCE, FORMER_COPIES, HELD_BY};
use coracle_controller_runtime::Events;
use futures::FutureExt;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::Host;
use crate::cluster::{Cluster, Failure, Outcome, listed};
use crate::due::{Agenda, FillAttempts, SCAN_INTERVAL};
use crate::pods::claims_of;
use crate::record::{Choice, Claim, LABEL, NAMESPACE, Operation, Order, Phase};
use crate::refusal::Refusal;
use crate::run::{ATTEND_INTERVAL, INTERVAL, POLL_INTERVAL, Run};
use crate::settings::{Destination, Settings};
use crate::turns::NAMESPACES_MAX;
use crate::unclaimed::SEARCH;
use crate::volume::{STATUS, is_mixed};

/// An operation that so many leaders have begun is given up.
const STARTS_MAX: u32 = 20;
/// Records of finished operations, beyond those of the last minute.
const FINISHED_MAX: usize = 20;
/// The operations of one namespace that run in a lane. Those of several namespaces count as one further namespace.
const NAMESPACE_SHARE: usize = 2;
const UNATTENDED_MAX: SignedDuration = SignedDuration::from_hours(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Whether a change of the object matters.
type Filter = fn(&Object) -> bool;
/// Whether a change that matters needs a scan of all claims and volumes.
type ScanFilter = fn(&Delta) -> bool;

/// Operations that compete with each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    /// They also take [turns](crate::turns) while they run.
    Backups,
    Maintenance,
    /// An administrator waits for them.
    Commands,
    /// Tenants cause them.
    Fills,
    Lists,
}

/// Wakes the task.
#[derive(Default)]
struct Signal {
    changed: Notify,
    /// More than the progress of an operation has changed.
    needs_scan: AtomicBool,
}

struct Running {
    lane: Lane,
    namespace: Option<String>,
    task: AbortOnDropHandle<()>,
}

struct Runner {
    cluster: Arc<Cluster>,
    signal: Arc<Signal>,
    /// By uid, with the version that was read.
    known: HashMap<Box<str>, (u64, Option<Operation>)>,
    running: BTreeMap<String, Running>,
    tidying: Option<AbortOnDropHandle<()>>,
    fills: FillAttempts,
    agenda: Agenda,
    next_due: Instant,
    next_scan: Instant,
    is_prepared: bool,
}

impl Lane {
    fn of(order: &Order) -> Self {
        match order {
            Order::Backup { .. } => Self::Backups,
            Order::Maintain { .. } => Self::Maintenance,
            Order::List { .. } => Self::Lists,
            Order::Fill { .. } => Self::Fills,
            _ => Self::Commands,
        }
    }

    fn width(self) -> usize {
        match self {
            // The schedule leaves half of it to commands.
            Self::Backups => 2 * NAMESPACES_MAX,
            Self::Maintenance => 1,
            Self::Commands | Self::Fills => 4,
            Self::Lists => 2,
        }
    }
}

impl Signal {
    fn raise(&self, needs_scan: bool) {
        self.needs_scan.fetch_or(needs_scan, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Other loops keep these caches anyway.
    fn subscribe(self: &Arc<Self>, informers: &Informers) -> [Subscription; 3] {
        let sources: [(_, Filter, ScanFilter); 3] = [
            (informers.metadata_of(&CONFIG_MAPS), |map| map.key.namespace() == NAMESPACE, is_removal),
            (
                informers.of(&PERSISTENT_VOLUME_CLAIMS),
                |claim| claim.phase() != "Bound" && claim.mentions(BACKUP_SOURCE.1),
                |_| true,
            ),
            (
                informers.of(&PERSISTENT_VOLUMES),
                |volume| volume.mentions(FORMER_COPIES) || volume.mentions(HELD_BY),
                |delta| !is_backup_progress(delta),
            ),
        ];
        sources.map(|(informer, matters, needs_scan)| {
            let signal = self.clone();
            informer.subscribe(move |delta| {
                if delta.latest().is_some_and(|object| matters(object)) {
                    signal.raise(needs_scan(delta));
                }
            })
        })
    }
}

/// The removal of a record can end holds and repeat fills, unless it is that of a backup.
fn is_removal(delta: &Delta) -> bool {
    delta.new.is_none() && delta.states().any(|map| map.labels.get(LABEL) != Some("backup"))
}

/// The periodic scan finds whatever else has changed in the same write.
fn is_backup_progress(delta: &Delta) -> bool {
    let status = |volume: &Object| {
        coracle_apimachinery::scan::find(&volume.json(), &["metadata", "annotations", STATUS]).map(<[u8]>::to_vec)
    };
    matches!((&delta.old, &delta.new), (Some(old), Some(new)) if status(old) != status(new))
}

pub(crate) async fn run(api: Api, events: Events, settings: Settings, host: Arc<dyn Host>) {
    let (situation, signal) = (host.situation().await, Arc::new(Signal::default()));
    let _subscriptions = signal.subscribe(api.informers());
    if !settings.is_enabled() && situation.recovery.is_none() {
        signal.changed.notified().await;
    }
    // Boxed, so that the waiting task stays small.
    let serve = async move {
        let cluster = Arc::new(Cluster::new(api, events, settings, host, situation).await);
        let (known, running, fills, agenda) = Default::default();
        let mut runner = Runner {
            cluster,
            signal,
            known,
            running,
            tidying: None,
            fills,
            agenda,
            next_due: Instant::now(),
            next_scan: Instant::now(),
            is_prepared: false,
        };
        loop {
            if let Err(error) = runner.step().await {
                tracing::warn!(%error, "failed to process the volume operations; retrying");
                sleep(RETRY_DELAY).await;
            }
            let _ = timeout_at(runner.next_scan.min(runner.next_due), runner.signal.changed.notified()).await;
            sleep(POLL_INTERVAL).await;
        }
    };
    serve.boxed().await;
}

impl Runner {
    async fn step(&mut self) -> Outcome {
        if !self.is_prepared {
            self.prepare().await?;
            self.is_prepared = true;
        }
        // Before the records are read, so that none is older than the end of its task.
        let before = self.running.len();
        self.running.retain(|_, running| !running.task.is_finished());
        if self.running.len() < before {
            self.next_due = Instant::now();
        }
        let operations = self.read().await?;
        // One failure must not keep the rest from being done, since pods may wait for it.
        let mut results = Vec::new();
        for operation in operations.iter().filter(|it| !it.is_finished()) {
            results.push(self.start(operation).await);
        }
        if self.signal.needs_scan.swap(false, Ordering::Relaxed) || Instant::now() >= self.next_scan {
            results.push(self.cluster.end_left_holds().await);
            let is_tidying = self.tidying.as_ref().is_some_and(|task| !task.is_finished());
            if !is_tidying {
                let cluster = self.cluster.clone();
                self.tidying =
                    Some(AbortOnDropHandle::new(coracle_tasks::spawn(async move { cluster.tidy_all().await })));
            }
            results.push(self.cluster.seek_backups_of_undeleted().await);
            results.push(self.expire(&operations).await);
            if self.cluster.settings.is_enabled() {
                results.push(self.cluster.locate_requested().await);
            }
            match self.cluster.unclaimed().await {
                Ok(unclaimed) => {
                    results.push(self.cluster.submit_search(&unclaimed, &operations).await);
                    results.push(self.cluster.submit_fills(&operations, &unclaimed, &mut self.fills).await);
                }
                Err(failure) => results.push(Err(failure)),
            }
            self.next_scan = Instant::now() + if is_tidying { RETRY_DELAY } else { SCAN_INTERVAL };
            self.next_due = Instant::now();
        }
        if Instant::now() >= self.next_due {
            let next = self.cluster.submit_due(&operations, &mut self.agenda).await;
            results.push(next.map(|time| self.next_due = time));
        }
        results.into_iter().collect::<Outcome>().inspect_err(|_| self.next_scan = Instant::now())
    }

    /// Records the repository and the recovery that this server was started with.
    async fn prepare(&self) -> Outcome {
        let cluster = &self.cluster;
        let must_search = cluster.situation.recovery.is_some()
            && cluster.settings.destination != Destination::Off
            && (cluster.settings.is_enabled() || cluster.stored_access().await?.is_some());
        // First, since another location resets the state, and applications may be creating claims already.
        if must_search {
            cluster.require_search().await?;
        }
        match cluster.settings.destination {
            Destination::Off => cluster.forget_repository().await?,
            Destination::Unset => {}
            // Invalid settings are a finding, and fail each backup.
            _ => drop(cluster.access().await),
        }
        let Some(recovery) = &cluster.situation.recovery else { return Ok(()) };
        if must_search || cluster.all_volumes().any(|volume| volume.is_recovered()) {
            // The command's credentials are newer than the snapshot's.
            let is_in_bucket = cluster.stored_access().await?.is_some_and(|access| access.folder().is_none());
            if let Some(repository) = &recovery.repository
                && cluster.settings.destination == Destination::Unset
                && is_in_bucket
            {
                cluster.adopt(repository.clone()).await?;
            }
            // The snapshot knows other backups than the repository has now.
            if cluster.settings.is_enabled() && cluster.all_volumes().any(|volume| volume.is_recovered()) {
                cluster.update_state(&|state| state.needs_listing = true).await?;
            }
            let order = Order::Recover {
                is_new_machine: recovery.is_new_machine,
                wait_seconds: recovery.wait_seconds,
                gives_up_nodes: recovery.gives_up_nodes,
            };
            cluster.submit(&order, Some(&format!("recover-{}", cluster.incarnation()))).await?;
        }
        cluster.host.forget_recovery();
        Ok(())
    }

    /// The operations, oldest first.
    async fn read(&mut self) -> Outcome<Vec<Operation>> {
        let is_record = |map: &&Arc<Object>| map.labels.get(LABEL).is_some() && map.deleting.is_none();
        let mut maps: Vec<_> =
            self.cluster.config_maps.read().namespace(NAMESPACE).filter(is_record).cloned().collect();
        maps.order_by(|one, other| one.created.cmp(&other.created));
        let uids: HashSet<&str> = maps.iter().map(|map| &*map.uid).collect();
        self.known.retain(|uid, _| uids.contains(&**uid));
        for map in &maps {
            let is_current = |(version, known): &(u64, Option<Operation>)| {
                *version == map.resource_version
                    && known.as_ref().is_none_or(|it| it.is_finished() || self.running.contains_key(&it.uid))
            };
            if !self.known.get(&map.uid).is_some_and(is_current) {
                let operation = self.cluster.config_map(map.key.name()).await?.as_ref().and_then(Operation::of);
                let operation = operation.map(Operation::without_results);
                self.known.insert(map.uid.clone(), (map.resource_version, operation));
            }
        }
        Ok(maps.iter().filter_map(|map| self.known.get(&map.uid)?.1.clone()).collect())
    }

    async fn start(&mut self, operation: &Operation) -> Outcome {
        if self.running.contains_key(&operation.uid) {
            return Ok(());
        }
        let (lane, own) = (Lane::of(&operation.order), self.cluster.incarnation());
        let (run, order) = (Run::new(self.cluster.clone(), operation.clone()), operation.order.clone());
        let is_new = run.status.lock().incarnation.replace(own.clone()).is_none();
        if !is_new && operation.status.incarnation != Some(own) {
            return run.finish(&Err(Failure::Refused(Refusal::OtherIncarnation))).await;
        }
        if matches!(lane, Lane::Commands)
            && !matches!(order, Order::Recover { .. })
            && run.is_unattended_for(UNATTENDED_MAX)
        {
            return run.finish(&Err(Failure::Refused(Refusal::Unattended))).await;
        }
        // A recovery may wait for a node under any number of leaders.
        if operation.status.starts >= STARTS_MAX && operation.status.pending.is_none() {
            return run.finish(&Err(Failure::Refused(Refusal::TooManyStarts(STARTS_MAX)))).await;
        }
        let namespace = order.namespace().map(str::to_owned);
        if !self.has_room(lane, namespace.as_deref()) {
            run.progress("Waiting for other operations; `coracle volume ls` shows them".to_owned());
            return if is_new || run.is_unattended_for(ATTEND_INTERVAL) { run.save().await } else { Ok(()) };
        }
        {
            let mut status = run.status.lock();
            (status.phase, status.message, status.starts) = (Phase::Running, String::new(), status.starts + 1);
        }
        run.save().await?;
        let signal = self.signal.clone();
        let task = coracle_tasks::spawn(async move {
            // After a panic, it is begun again.
            coracle_tasks::Task::Controller.contain_future(&run.name, run.complete(&order).boxed()).await;
            // Later, so that this task is seen to have ended.
            drop(coracle_tasks::spawn(async move {
                sleep(POLL_INTERVAL).await;
                signal.raise(lane != Lane::Backups);
            }));
        });
        self.running.insert(operation.uid.clone(), Running { lane, namespace, task: AbortOnDropHandle::new(task) });
        Ok(())
    }

    fn has_room(&self, lane: Lane, namespace: Option<&str>) -> bool {
        let others = || self.running.values().filter(|other| other.lane == lane);
        others().count() < lane.width()
            && others().filter(|it| it.namespace.as_deref() == namespace).count() < NAMESPACE_SHARE
    }

    async fn expire(&self, operations: &[Operation]) -> Outcome {
        let finished = operations.iter().rev().filter_map(|operation| Some((operation, operation.status.finished?)));
        for (at, (operation, finished)) in finished.enumerate() {
            let minutes = match (&operation.order, operation.status.phase) {
                _ if operation.status.is_holding
                    && self.cluster.volumes.read().iter().any(|it| it.mentions(&operation.name)) =>
                {
                    continue;
                }
                (Order::Recover { .. }, _) => 7 * 24 * 60,
                (Order::Fill { .. }, Phase::Succeeded) => 0,
                (Order::Fill { claim, uid }, _) if self.cluster.is_fill_outdated(claim, uid, &operation.status) => 0,
                (Order::Fill { .. }, _) if operation.status.awaits_choice => 15,
                (Order::Fill { .. }, _) if operation.status.has_lost_download => 60,
                (Order::Fill { .. } | Order::List { .. }, _) => 2,
                _ if at >= FINISHED_MAX => 1,
                _ => 60,
            };
            if Timestamp::now().duration_since(finished).abs() >= SignedDuration::from_mins(minutes) {
                self.cluster.api.delete(&CONFIG_MAPS, &Key::new(NAMESPACE, &operation.name), &operation.uid).await?;
            }
        }
        Ok(())
    }
}

impl Run {
    async fn complete(&self, order: &Order) {
        let result = tokio::select! {
            result = self.perform(order) => result,
            () = self.report() => return self.clean_up().await,
        };

        // An operation whose end is not recorded would run again.
        while let Err(Failure::Api(error)) = self.finish(&result).await
            && error.code().is_none_or(|code| code >= 429)
        {
            sleep(INTERVAL).await;
        }
    }

    fn perform<'a>(&'a self, order: &'a Order) -> futures::future::BoxFuture<'a, Outcome> {
        match order {
            Order::Backup { claims, may_init } => self.back_up(claims, *may_init).boxed(),
            Order::List { .. } if self.name.starts_with(SEARCH) => self.search().boxed(),
            Order::List { namespace, claims, choice } => {
                self.show(namespace.as_deref(), claims, choice.as_ref()).boxed()
            }
            Order::Restore(order) => match &order.new_claim {
                Some(name) => self.restore_as(order, name).boxed(),
                None => self.restore_or_create(order).boxed(),
            },
            Order::Fill { claim, uid } => self.fill(claim, uid).boxed(),
            Order::Move { claims, from, to, force } => {
                self.move_all(claims, from.as_deref(), to.as_deref(), *force).boxed()
            }
            Order::Release { claims, only } => self.release(claims, only.as_deref()).boxed(),
            Order::Maintain(order) => self.maintain(*order).boxed(),
            Order::Recover { is_new_machine, wait_seconds, gives_up_nodes } => {
                self.recover(*is_new_machine, Duration::from_secs(*wait_seconds), *gives_up_nodes).boxed()
            }
        }
    }

    async fn show(&self, namespace: Option<&str>, claims: &[String], choice: Option<&Choice>) -> Outcome {
        self.progress("Listing the backups".to_owned());
        let mut filters = vec![namespace.map_or("--latest=1".to_owned(), |namespace| format!("--host={namespace}"))];
        if let [claim] = claims {
            filters.push(format!("--path={}/{claim}", crate::catalog::ROOT));
        }
        let filters = &filters;
        let list = || async move { self.list(&self.repository_node().await?, filters).await }.boxed();
        let mut all = self.attempts(&list).await?.unwrap_or_default();
        if let (Some(namespace), Some(choice)) = (namespace, choice) {
            for name in claims {
                let claim = Claim { namespace: namespace.to_owned(), name: name.clone() };
                self.add_backups(&[self.choose(&all, &claim, choice, false).await?]);
            }
            return Ok(());
        }
        all.retain(|backup| claims.is_empty() || claims.contains(&backup.claim.name));
        self.add_backups(&all);
        let shown = self.status.lock().backups.len();
        if shown < all.len() {
            self.result(format!("Only the newest {shown} of {} backups are shown", all.len()));
        }
        Ok(())
    }

    /// Ends the holds, unless the pods would then start on data of two moments.
    async fn finish(&self, result: &Outcome) -> Outcome {
        // A backup holds nothing, and must not cost a pass over all volumes.
        let held = if self.name.starts_with("backup-") { Vec::new() } else { self.held_volumes() };
        // After a failed takeover, the earlier restore may hold the rest of the group.
        let is_continuing = self.status.lock().is_holding && result.is_err() && !held.is_empty();
        let is_holding = is_continuing || (self.name.starts_with("restore-") && is_mixed(&held, &self.uid));
        let result = result.as_ref().map_err(|failure| match is_holding {
            true => format!(
                "only some of {} may have the restored data, so the pods stay stopped until you repeat the command or run `coracle volume cancel {}`: {failure}",
                listed(claims_of(&held)), self.name
            ),
            false => failure.to_string(),
        });
        if !is_holding && !held.is_empty() {
            self.end_holds().await?;
        }
        self.status.lock().is_holding = is_holding;
        if let Err(error) = &result {
            tracing::warn!(operation = self.name, error = error.lines().next(), "a volume operation has failed");
        }
        {
            let mut status = self.status.lock();
            status.has_lost_download = result.is_err() && self.has_downloaded.load(Ordering::Relaxed);
            status.phase = if result.is_ok() { Phase::Succeeded } else { Phase::Failed };
            (status.message, status.finished) = (result.err().unwrap_or_default(), Some(Timestamp::now()));
        }
        self.save().await
    }
}
