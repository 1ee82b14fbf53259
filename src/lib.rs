//! Coracle: Kubernetes you can carry. This crate is the command line and the configuration; `docs/architecture.md` lists the others.
#![forbid(unsafe_code)]

#[path = "machine/cli/mod.rs"]
pub mod cli;
#[path = "machine/configuration/mod.rs"]
pub mod configuration;
pub mod init;

#[cfg(test)]
#[path = "testing/architecture_tests.rs"]
mod architecture_tests;
#[cfg(test)]
#[path = "testing/manual_tests/mod.rs"]
mod manual_tests;
