//! The store against a model that keeps every state it ever had: random transactions, leases, compactions, ranges at old
//! revisions, pinned snapshots and watches, with restarts and kills in between, in so little memory that values are packed,
//! settled and forgotten all the time.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::*;

/// What a key holds: value, creation, modification, version, lease.
type Held = (Bytes, u64, u64, u64, u64);
type State = BTreeMap<Bytes, Held>;

/// A change: revision, key, what it held after and before.
type Changed = (u64, Bytes, Option<Bytes>, Option<Bytes>);

#[derive(Default)]
struct Model {
    /// By revision.
    states: Vec<State>,
    events: Vec<Changed>,
    /// Everything that was applied, as the consensus log keeps it.
    log: Vec<Vec<Command>>,
}

impl Model {
    fn newest(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    fn apply(&mut self, command: &Command) {
        let mut state = self.states.last().unwrap().clone();
        let revision = self.newest() + 1;
        let mut changes: Vec<(Bytes, Option<(Bytes, u64)>)> = Vec::new();
        match command {
            Command::Txn(txn) => {
                for op in &txn.then {
                    match op {
                        Op::Put { key, value, lease } => changes.push((key.clone(), Some((value.clone(), *lease)))),
                        Op::Delete { key } => changes.push((key.clone(), None)),
                        Op::DeleteRange { start, end } => {
                            changes.extend(state.range(start.clone()..end.clone()).map(|(key, _)| (key.clone(), None)));
                        }
                        Op::Get { .. } => {}
                    }
                }
            }
            Command::LeaseRevoke { id } => {
                changes.extend(state.iter().filter(|(_, held)| held.4 == *id).map(|(key, _)| (key.clone(), None)));
            }
            _ => {}
        }
        let before = self.events.len();
        for (key, change) in changes {
            let prev = state.remove(&key);
            if change.is_none() && prev.is_none() {
                continue;
            }
            let value = change.as_ref().map(|(value, _)| value.clone());
            self.events.push((revision, key.clone(), value, prev.as_ref().map(|held| held.0.clone())));
            if let Some((value, lease)) = change {
                let (created, version) = prev.map_or((revision, 1), |held| (held.1, held.3 + 1));
                state.insert(key, (value, created, revision, version, lease));
            }
        }
        if self.events.len() > before {
            self.states.push(state);
        }
    }

    fn check(&self, revision: u64, kvs: impl Iterator<Item = KeyValue>) {
        let held = |kv: KeyValue| (kv.key, (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease));
        let found: State = kvs.map(held).collect();
        let expected = &self.states[revision as usize];
        assert!(found == *expected, "revision {revision}: {:?} instead of {:?}", brief(&found), brief(expected));
    }
}

fn brief(state: &State) -> Vec<(&Bytes, u64)> {
    state.iter().map(|(key, held)| (key, held.2)).collect()
}

struct Run {
    rng: StdRng,
    model: Model,
    store: Store,
    writer: Writer,
    watchers: Vec<(Watcher, u64)>,
    pinned: Vec<Pinned>,
    /// How often a range or a watch found that its revision is gone.
    compacted: u32,
}

fn open(dir: Option<&Path>, memory: usize) -> Result<(Store, Writer), StoreError> {
    let options = dir.map_or(Options::memory(), Options::sled);
    Store::open(Options { memory, watch_buffer: 3000, ..options })
}

fn key(rng: &mut StdRng) -> Bytes {
    format!("k/{}", rng.random_range(0..20)).into()
}

fn op(rng: &mut StdRng) -> Op {
    match rng.random_range(0..10) {
        0..7 => {
            let body = "as before, ".repeat(rng.random_range(0..100));
            let value = format!("{}{body}{}", rng.random::<u32>(), rng.random::<u32>()).into();
            Op::Put { key: key(rng), value, lease: if rng.random_ratio(1, 5) { rng.random_range(1..4) } else { 0 } }
        }
        7..9 => Op::Delete { key: key(rng) },
        _ => {
            let (a, b) = (key(rng), key(rng));
            Op::DeleteRange { start: a.clone().min(b.clone()), end: a.max(b) }
        }
    }
}

impl Run {
    fn commands(&mut self) -> Vec<Command> {
        let count = self.rng.random_range(1..6);
        let mut commands = Vec::new();
        for _ in 0..count {
            if self.rng.random_ratio(1, 30) {
                let id = self.rng.random_range(1..4);
                commands.extend([Command::LeaseRevoke { id }, Command::LeaseGrant { id, ttl_seconds: 1000 }]);
            }
            let mut then = vec![op(&mut self.rng)];
            let other = op(&mut self.rng);
            if let (Op::Put { key: a, .. } | Op::Delete { key: a }, Op::Put { key: b, .. } | Op::Delete { key: b }) =
                (&then[0], &other)
                && a != b
            {
                then.push(other);
            }
            commands.push(Command::Txn(Txn { then, ..Txn::default() }));
        }
        commands
    }

    fn apply(&mut self, commands: Vec<Command>) {
        commands.iter().for_each(|command| self.model.apply(command));
        self.model.log.push(commands.clone());
        let meta = (self.model.log.len() as u64).to_le_bytes().to_vec();
        self.writer.apply(commands, meta.into()).unwrap();
        assert_eq!(self.store.revision(), self.model.newest());
    }

    fn read(&mut self) {
        let newest = self.model.newest();
        let revision = self.rng.random_range(newest.saturating_sub(60)..=newest);
        match self.store.range(&RangeRequest { revision: Some(revision), ..RangeRequest::default() }) {
            Ok(range) => self.model.check(revision, range.kvs.into_iter()),
            Err(StoreError::Compacted { compacted }) => {
                assert!(compacted > revision);
                self.compacted += 1;
            }
            Err(other) => panic!("{other}"),
        }
        let key = key(&mut self.rng);
        let found = self.store.get(&key).unwrap().map(|kv| kv.mod_revision);
        assert_eq!(found, self.model.states[newest as usize].get(&key).map(|held| held.2), "{key:?}");
    }

    /// What each watcher gets next is what happened next.
    fn watch(&mut self) {
        for (watcher, cursor) in &mut self.watchers {
            match watcher.try_next() {
                Ok(Some(batch)) => {
                    let value = |kv: &KeyValue| kv.value.clone();
                    let got = batch.events.iter().map(|event| {
                        let after = (event.kind == EventKind::Put).then(|| value(&event.kv));
                        (event.kv.mod_revision, event.kv.key.clone(), after, event.prev.as_ref().map(value))
                    });
                    let got: Vec<Changed> = got.collect();
                    let first = self.model.events.partition_point(|event| event.0 < *cursor);
                    let last = self.model.events.partition_point(|event| event.0 <= batch.revision);
                    assert!(got == self.model.events[first..last], "from {cursor} to {}", batch.revision);
                    *cursor = batch.revision + 1;
                }
                Ok(None) => assert!(*cursor > self.model.events.last().map_or(0, |event| event.0), "{cursor}"),
                Err(WatchError::Compacted { compacted }) => {
                    assert!(compacted >= *cursor);
                    self.compacted += 1;
                    *cursor = 0;
                }
                Err(other) => panic!("{other}"),
            }
        }
        self.watchers.retain(|(_, cursor)| *cursor != 0);
        if self.watchers.len() < 3 {
            let from = self.rng.random_range(self.store.compacted_revision()..=self.model.newest()) + 1;
            let request = WatchRequest { start: Bytes::new(), end: Bytes::new(), from_revision: Some(from) };
            self.watchers.push((self.store.watch(request).unwrap(), from));
        }
    }

    fn pin(&mut self) {
        if self.pinned.len() < 2 {
            self.pinned.push(self.writer.pin());
        } else {
            let pinned = self.pinned.remove(0);
            self.model.check(pinned.meta().revision, pinned.rows().map(Result::unwrap));
        }
    }

    /// After a clean stop everything is there; after a kill the log brings back what is not.
    fn restart(mut self, dir: &Path, memory: usize) -> Run {
        if self.rng.random() {
            self.writer.flush().unwrap();
        }
        let Run { rng, model, store, writer, compacted, .. } = self;
        drop((store, writer, self.watchers, self.pinned));
        let deadline = Instant::now() + Duration::from_secs(60);
        let (store, mut writer) = loop {
            match open(Some(dir), memory) {
                // sled's own threads hold its file a little longer than the store lives.
                Err(error) if format!("{error:?}").contains("could not acquire lock") && Instant::now() < deadline => {
                    std::thread::yield_now();
                }
                opened => break opened.unwrap(),
            }
        };
        let applied = writer.meta().as_ref().try_into().map_or(0, u64::from_le_bytes) as usize;
        assert_eq!(store.revision(), store.compacted_revision());
        for (at, commands) in model.log.iter().enumerate().skip(applied) {
            writer.apply(commands.clone(), (at as u64 + 1).to_le_bytes().to_vec().into()).unwrap();
        }
        assert_eq!(store.revision(), model.newest());
        Run { rng, model, store, writer, watchers: Vec::new(), pinned: Vec::new(), compacted }
    }
}

fn run(seed: u64, on_disk: bool, memory: usize, steps: usize) -> u32 {
    let dir = tempfile::tempdir().unwrap();
    let dir = on_disk.then_some(dir.path());
    let (store, writer) = open(dir, memory).unwrap();
    let model = Model { states: vec![State::new()], ..Model::default() };
    let rng = StdRng::seed_from_u64(seed);
    let mut run = Run { rng, model, store, writer, watchers: Vec::new(), pinned: Vec::new(), compacted: 0 };
    run.apply((1..4).map(|id| Command::LeaseGrant { id, ttl_seconds: 1000 }).collect());
    for _ in 0..steps {
        match run.rng.random_range(0..100) {
            0..50 => {
                let commands = run.commands();
                run.apply(commands);
            }
            50..65 => run.read(),
            65..80 => run.watch(),
            80..85 => run.pin(),
            85..95 => drop(run.writer.compact_step(run.rng.random_range(1..50))),
            95..97 => {
                let (oldest, newest) = (run.store.compacted_revision(), run.model.newest());
                let revision = run.rng.random_range(oldest..=newest);
                run.apply(vec![Command::Compact { revision }]);
            }
            97..99 => run.writer.start_checkpoint().unwrap(),
            _ => match dir {
                Some(dir) => run = run.restart(dir, memory),
                None => run.writer.flush().unwrap(),
            },
        }
    }
    run.compacted
}

#[test]
fn whatever_happens_the_store_answers_like_one_that_forgets_nothing() {
    let mut compacted = 0;
    for seed in 0..24 {
        let memory = [20_000, 100_000, 1 << 20][seed as usize % 3];
        compacted += run(seed, seed % 2 == 0, memory, 1500);
    }
    assert!(compacted > 20, "history was hardly ever forgotten: {compacted}");
}

#[test]
fn readers_see_whole_transactions_while_versions_move() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = open(Some(dir.path()), 30_000).unwrap();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = || {
            let (mut reads, mut last) = (0, 0);
            while !over.load(Ordering::Relaxed) {
                let range = store.range(&RangeRequest::default()).unwrap();
                // Each transaction writes three keys alike, or deletes them.
                for three in range.kvs.chunks(3) {
                    let alike = three.len() == 3 && three.iter().all(|kv| kv.value == three[0].value);
                    assert!(alike, "at {}: {three:?}", range.revision);
                }
                let seen = store.get(b"0/a").unwrap().map_or(last, |kv| kv.mod_revision);
                assert!(seen >= last);
                (reads, last) = (reads + 1, seen);
            }
            reads
        };
        let readers = [scope.spawn(reader), scope.spawn(reader)];
        let mut rng = StdRng::seed_from_u64(7);
        for n in 0..6000u32 {
            let group = if n % 3 == 0 { 0 } else { rng.random_range(1..300) };
            let key = |name: char| Bytes::from(format!("{group}/{name}"));
            let value = Bytes::from(format!("{n}").repeat(40));
            let deletes = group != 0 && n % 4 == 1;
            let op = |name| match deletes {
                true => Op::Delete { key: key(name) },
                false => Op::Put { key: key(name), value: value.clone(), lease: 0 },
            };
            let txn = Txn { then: ['a', 'b', 'c'].map(op).into(), ..Txn::default() };
            writer.apply(vec![Command::Txn(txn)], Bytes::new()).unwrap();
            writer.compact_step(8);
        }
        over.store(true, Ordering::Relaxed);
        for reader in readers {
            assert!(reader.join().unwrap() > 10);
        }
    });
}
