//! Runs a long operation against a model, and then again for each of its requests and each [`Fault`]. Only tests use this crate.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the trials |
//! | `process` | a term or a process, through which requests reach the model |
//! | `store` | the objects of a model's API |
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod process;
mod store;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Once};

use parking_lot::Mutex;

pub use self::process::{Call, Process, Rejection, Served, watch_client};
pub use self::store::Store;

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// It has no effect.
    Failure,
    /// It has its effect, but seems to have failed.
    LostResponse,
    /// It is the last of its term or process to have an effect.
    End,
}

/// One run, with at most one fault.
#[derive(Clone, Default)]
pub struct Trial(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    /// It is taken when it happens.
    planned: Option<Interruption>,
    has_happened: bool,
    requests: Vec<String>,
    violations: BTreeSet<String>,
}

/// It names its request by a description and a count, since concurrent requests have no fixed order.
struct Interruption {
    fault: Fault,
    request: String,
    earlier: usize,
}

impl Trial {
    /// Fails the trial unless the condition holds. The trial continues, so that all its violations are reported.
    pub fn require(&self, holds: bool, violation: &str) {
        if !holds {
            self.0.lock().violations.insert(violation.to_owned());
        }
    }

    /// Whether the fault has happened.
    pub fn is_interrupted(&self) -> bool {
        self.0.lock().has_happened
    }

    fn record(&self, request: String) -> Option<Fault> {
        let mut record = self.0.lock();
        let Record { planned, has_happened, requests, .. } = &mut *record;
        let due = planned.take_if(|it| it.request == request && it.earlier == count(requests, &request));
        *has_happened |= due.is_some();
        requests.push(request);
        due.map(|it| it.fault)
    }

    fn finish(&self) -> Record {
        let is_left = self.0.lock().planned.is_some();
        self.require(!is_left, "the request was not sent");
        self.require(!HAS_PANICKED.take(), "a task has panicked");
        std::mem::take(&mut *self.0.lock())
    }
}

/// Requests whose description contains one of `reads` change nothing. They only fail, since a lost response equals a failure
/// there, and an end equals that at the request before.
///
/// # Panics
/// A trial has a violation.
pub fn interrupt_everywhere(reads: &[&str], run: impl Fn(Trial)) {
    observe_panics();
    let attempt = |planned: Option<Interruption>| {
        let trial = Trial(Arc::new(Mutex::new(Record { planned, ..Record::default() })));
        run(trial.clone());
        trial.finish()
    };
    let Record { requests, violations, .. } = attempt(None);
    println!("the clean run has {} requests: {requests:#?}", requests.len());
    assert!(violations.is_empty(), "the clean run has failed: {violations:?}");
    assert!(!requests.is_empty(), "the clean run has sent nothing");
    let mut failures = Vec::new();
    let mut trials = 0;
    for (index, request) in requests.iter().enumerate() {
        let mut faults = vec![Fault::Failure];
        if !reads.iter().any(|verb| request.contains(*verb)) {
            faults.extend([Fault::LostResponse, Fault::End]);
        }
        let earlier = count(&requests[..index], request);
        for fault in faults {
            let record = attempt(Some(Interruption { fault, request: request.clone(), earlier }));
            trials += 1;
            if record.violations.is_empty() {
                continue;
            }
            if failures.is_empty() {
                println!("the first failed trial has these requests: {:#?}", record.requests);
            }
            failures.push(format!("{fault:?} at request {index}, {request}: {:?}", record.violations));
        }
    }
    println!("{trials} interruptions");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// A supervisor repeats work that has panicked, which would hide the panic. The tasks of a trial run on the thread of its test.
fn observe_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            report(panic);
        }));
    });
    HAS_PANICKED.set(false);
}

fn count(requests: &[String], request: &str) -> usize {
    requests.iter().filter(|other| other.as_str() == request).count()
}
