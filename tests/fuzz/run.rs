//! Runs a target: its corpus, its worst cases, and variations.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::budget::{Cost, allocated, measure};
use super::coverage::Seen;
use super::mutate::{Pool, Random, vary};
use super::targets::{Shape, Target};

/// How long variations are tried in a usual run.
const BRIEFLY: Duration = Duration::from_secs(1);
/// Other work on the machine makes a call slower, never quicker: what took too long is measured so often.
const MEASUREMENTS: usize = 5;
/// A usual run shares the machine with anything, so it uses the budgets of time only to detect a hang.
const HANG_FACTOR: u32 = 20;
/// From either size on, the work for a shape's units outweighs the work that every input takes.
const ENOUGH_INPUT: usize = 16 << 10;
const ENOUGH_ALLOCATIONS: usize = 10_000;

/// A target with what is known about it.
struct Session<'a> {
    target: &'a Target,
    /// The input in hand, for when it ends the process.
    last: File,
    folder: PathBuf,
    /// How many times its budget of time an input may take.
    time_factor: u32,
}

/// The corpus, the worst cases and a second of variations.
pub fn briefly(target: &Target) {
    let session = Session::new(target, HANG_FACTOR);
    let inputs = session.corpus();
    target.shapes.iter().for_each(|shape| session.allocations_grow_linearly(shape));
    let pool = Pool { inputs: &inputs, words: target.words };
    let (mut random, begin) = (Random(0), Instant::now());
    while begin.elapsed() < BRIEFLY {
        session.check(&vary(&pool, &mut random));
    }
}

/// Variations for so many seconds, other ones each time; what reaches new code is varied further.
pub fn search(target: &Target, seconds: u64) {
    let session = Session::new(target, 1);
    let mut inputs = session.corpus();
    target.shapes.iter().for_each(|shape| session.time_grows_linearly(shape));
    let mut seen = Seen::default();
    let seed = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    let (mut random, begin, mut tried) = (Random(seed), Instant::now(), 0_u64);
    while begin.elapsed() < Duration::from_secs(seconds) {
        let input = vary(&Pool { inputs: &inputs, words: target.words }, &mut random);
        session.check(&input);
        tried += 1;
        if seen.add() {
            inputs.push(input);
        }
    }
    println!("{}: {tried} inputs, {} of them kept, {} places in the code", target.name, inputs.len(), seen.places());
}

impl<'a> Session<'a> {
    fn new(target: &'a Target, time_factor: u32) -> Session<'a> {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("fuzz");
        std::fs::create_dir_all(&folder).unwrap();
        let last = File::create(folder.join(format!("{}.last", target.name))).unwrap();
        Session { target, last, folder, time_factor }
    }

    /// The known inputs, each tried.
    fn corpus(&self) -> Vec<Vec<u8>> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(self.target.name);
        let files = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        let mut paths: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
        paths.sort();
        let inputs: Vec<Vec<u8>> = paths.iter().map(|path| std::fs::read(path).unwrap()).collect();
        inputs.iter().for_each(|input| self.check(input));
        inputs
    }

    fn call(&self, input: &[u8]) -> Cost {
        measure(|| (self.target.run)(input))
    }

    /// What is wrong with the target's work on this input.
    fn fault(&self, input: &[u8]) -> Option<String> {
        let mut allowed = self.target.budget.of(input.len());
        allowed.time *= self.time_factor;
        let mut cost: Option<Cost> = None;
        for _ in 0..MEASUREMENTS {
            let Ok(again) = catch_unwind(AssertUnwindSafe(|| self.call(input))) else {
                return Some("panics".to_owned());
            };
            let least = cost.map_or(again, |cost| cost.min(again));
            if least.heap <= allowed.heap && least.time <= allowed.time {
                return None;
            }
            cost = Some(least);
        }
        Some(format!("takes {cost:?} for {} bytes, allowed are {allowed:?}", input.len()))
    }

    fn check(&self, input: &[u8]) {
        self.last.write_all_at(input, 0).and_then(|()| self.last.set_len(input.len() as u64)).unwrap();
        let Some(fault) = self.fault(input) else { return };
        let small = self.reduce(input);
        let name = small.iter().fold(0_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
        let path = self.folder.join(format!("{}-{name:016x}", self.target.name));
        std::fs::write(&path, &small).unwrap();
        let fault = self.fault(&small).unwrap_or(fault);
        panic!(
            "{} {fault}: {} ({:?})",
            self.target.name,
            path.display(),
            String::from_utf8_lossy(&small[..small.len().min(300)])
        );
    }

    /// Takes away what the fault does not need.
    fn reduce(&self, input: &[u8]) -> Vec<u8> {
        let (mut small, begin) = (input.to_vec(), Instant::now());
        let mut step = small.len() / 2;
        while step > 0 {
            let mut at = 0;
            while at < small.len() && begin.elapsed() < Duration::from_secs(20) {
                let mut less = small.clone();
                less.drain(at..small.len().min(at + step));
                match self.fault(&less) {
                    Some(_) => small = less,
                    None => at += step,
                }
            }
            step /= 2;
        }
        small
    }

    /// Four times the input may take eight times as much, since buffers double: squares take sixteen times.
    fn allocations_grow_linearly(&self, shape: &Shape) {
        let cost = |count: usize| {
            let input = shape.of(count);
            let before = allocated();
            let heap = self.call(&input).heap;
            (heap, allocated().since(before))
        };
        // The first call also fills the tables that later ones share.
        let mut count = 64;
        while cost(count).1.count < ENOUGH_ALLOCATIONS && shape.of(count).len() < ENOUGH_INPUT {
            count *= 2;
        }
        let (heap, total) = cost(count);
        let (four_heap, four_total) = cost(4 * count);
        for (what, once, four, slack) in [
            ("bytes at once", heap, four_heap, 4096),
            ("bytes in all", total.bytes, four_total.bytes, 4096),
            ("allocations", total.count, four_total.count, 64),
        ] {
            assert!(
                four < once * 8 + slack,
                "{}: {:?} times {count} takes {once} {what}, and four times as many take {four}",
                self.target.name,
                shape.unit
            );
        }
    }

    /// Finds the squares that allocate nothing. It needs a quiet machine, so only a search runs it.
    fn time_grows_linearly(&self, shape: &Shape) {
        let time = |count: usize| {
            let input = shape.of(count);
            (0..MEASUREMENTS).map(|_| self.call(&input).time).min().unwrap()
        };
        let mut count = 64;
        while shape.of(count).len() < ENOUGH_INPUT && time(count) < Duration::from_millis(2) {
            count *= 2;
        }
        let once = time(count);
        let four = time(4 * count);
        assert!(
            four < once * 8 + Duration::from_millis(2),
            "{}: {:?} times {count} takes {once:?}, and four times as many take {four:?}",
            self.target.name,
            shape.unit
        );
    }
}
