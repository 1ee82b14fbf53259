//! Coracle: Kubernetes you can carry. This crate is the server (API, controllers, scheduler) and the command line.
//!
//! # Layout
//! In the order a write flows through it:
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`cli`] | flags, configuration file, the commands |
//! | [`server`] | starts and stops everything a server runs |
//! | [`node`] | `coracle agent`: a node without a server in its process |
//! | [`auth`] | certificates, tokens, who the caller is, what the caller may do |
//! | [`apiserver`] | listener, request grammar, the generic verbs over stored bytes, discovery |
//! | [`coracle_schema`] | the table of all API types: decoding, defaults, validation of fields, patches |
//! | [`coracle_apimachinery`] | rules of Kubernetes that more than one part needs |
//! | [`webhook`] | calls of HTTPS services that somebody else wrote |
//! | [`admission`] | the plug-ins a write passes |
//! | [`strategy`] | per-kind defaults and validation |
//! | [`coracle_controllers`] | the control loops |
//! | [`metrics`] | the ports that Prometheus scrapes |
//! | [`coracle_scheduler`] | places pods on nodes |
//! | [`programs`] | the shim and the built-in image's program, carried in the binary |
//! | [`storage`] | what is written to and read from |
//! | [`component_config`] | strict reading of the configuration files of upstream's API server |
//! | [`catalog`] | compressed tables of text: descriptions of fields and columns |
//! | [`heavy`] | long computations away from the async workers |
//! | [`process`] | limits and restart of the own process |
//! | [`init`], [`shutdown`] | process 1 of a container; whether a signal also ends the pods |
//! | [`lock`] | one process for each data folder |
//!
//! Modules import only from those below them: `order_tests` has the order.
#![forbid(unsafe_code)]

pub mod admission;
pub mod apiserver;
pub mod auth;
pub mod catalog;
pub mod cli;
pub mod component_config;
pub mod heavy;
pub mod init;
pub mod lock;
pub mod metrics;
pub mod node;
pub mod process;
pub mod programs;
pub mod server;
pub mod shutdown;
pub mod storage;
pub mod strategy;
pub mod webhook;

#[cfg(test)]
mod order_tests;
