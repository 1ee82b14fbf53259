//! Coracle: Kubernetes you can carry. This crate is the command line; `docs/architecture.md` lists the others.
#![forbid(unsafe_code)]

pub mod cli;
pub mod init;

#[cfg(test)]
mod architecture_tests;
#[cfg(test)]
mod manual_tests;
