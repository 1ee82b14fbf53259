//! Anything that bytes can be, fed to every decoder that meets foreign ones. None may panic, and each has a budget of memory
//! and of work for the length of its input (`budget`).
//!
//! | module | what it holds |
//! | --- | --- |
//! | `targets` | one plain function `fn(&[u8])` for each decoder, with its budget, its words and its worst cases |
//! | `budget` | what a call took from the heap and of the processor |
//! | `mutate` | variations of known inputs, by structure |
//! | `run` | the corpus, the worst cases, variations; what fails is made small and kept |
//! | `growth` | whole objects with scaled fields, through API, controllers, scheduler and kubelet |
//! | `readers` | boundary values of each type of the schema, through the API's decoder and then through the readers |
//! | `caches` | the memory that the controllers hold for each object |
//! | `routes` | the memory that the compiler of routes and the proxy hold |
//! | `coverage` | which code an input reached, when the build counts it |
//!
//! `cargo test --workspace --test fuzz` takes a second for each target, with the same variations every time. To search for longer,
//! guided by coverage: `tests/fuzz/long [SECONDS] [TARGET...]`. Both say where they leave an input that fails; once the decoder is
//! mended it belongs into `corpus/TARGET/`, whose files are tried first in every run. A file there may be any input: small and
//! well-formed ones are what variations begin with.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod budget;
mod caches;
mod coverage;
mod growth;
mod mutate;
mod readers;
mod routes;
mod run;
mod targets;

#[global_allocator]
static HEAP: budget::Counting = budget::Counting;

/// Searches for as long as `FUZZ_SECONDS` says, in the targets that `FUZZ_TARGETS` names (all of them, one after the other).
#[test]
#[ignore = "tests/fuzz/long runs it"]
fn long() {
    let names = std::env::var("FUZZ_TARGETS").unwrap_or_default();
    let seconds = std::env::var("FUZZ_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(60);
    let wanted = |name: &str| names.is_empty() || names.split_whitespace().any(|wanted| wanted == name);
    let fails = |target: &targets::Target| std::panic::catch_unwind(|| run::search(target, seconds)).is_err();
    let failed = targets::ALL.iter().filter(|target| wanted(target.name) && fails(target));
    let failed: Vec<&str> = failed.map(|target| target.name).collect();
    assert!(failed.is_empty(), "{failed:?}");
}
