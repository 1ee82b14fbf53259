//! Runs the ingress proxy on each node, as a process without privileges, credentials or files.
//!
//! A server selects what proxies need and streams it to the node's agent, which copies the stream to the process. The agent also binds
//! the ports. So the process can neither choose what it reads nor where it listens, and the agent trusts nothing that it sends.
//!
//! # Layout
//! | module | runs in | content |
//! | --- | --- | --- |
//! | [`feed`] | server, proxy | routes, endpoints and the Secrets that routes name, as one stream |
//! | [`supervisor`] | agent | starts, adopts, replaces and ends the process; decides on ports |
//! | `protocol` | agent, proxy | the arguments of the process, and the messages on its socket |
//! | [`process`] | proxy | confinement, and the loop around [`coracle_proxy::Proxy`] |
//!
//! # Tasks
//! | task | begins | ends |
//! | --- | --- | --- |
//! | hub of a server | with the first node that requests the feed | with the last |
//! | supervisor | with the agent; without routes it only waits | with the agent; the process continues |
//! | one for each process | when it is started or adopted | when the process has ended, or with the agent |
#![deny(unsafe_code)]

pub mod feed;
pub mod process;
mod protocol;
pub mod supervisor;
