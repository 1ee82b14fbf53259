//! Stories of several machines: servers that form a cluster and lose each other, disks that stall, agents cut off.
//!
//! Each story under load ends with every acknowledged write on every server and a linearizable history. Those marked
//! `ignore` take long; `tests/run faults` runs them.
//!
//! # Layout
//! - `switch`: the network, with partitions, loss and delay
//! - `hosts`: machines on it, and what runs there
//! - `sites`: private networks behind routers with NAT
//! - `disks`: disks that stall, fail and lose power
//! - `load`, `history`: clients, their responses, and whether that can be
//! - `relay`: pod traffic between sites
//! - `accidents`: all faults composed at random
//! - `form`, `kill`, `partition`, `disk`, `full_disk`, `divergence`, `state_files`, `large_state`, `last_day`, `address`, `api_address`, `agents`, `alerts`, `alone`, `clocks`, `dead_machine`, `evidence`, `failover`, `servers_behind_nat`, `watch`, `wireguard`, `witness`, `families`, `load_balancer`, `metered`, `network_policy`, `node_identity`, `overlay`, `pod_routes`, `settings`, `operations`, `recovery`, `releases`, `tasks`, `upgrade`: the stories

pub mod disks;
mod figures;
mod history;
pub mod hosts;
mod load;
pub mod sites;
mod switch;

mod accidents;
mod address;
pub mod agents;
mod alerts;
mod alone;
mod api_address;
mod budgets;
mod clocks;
mod cloud;
mod dead_machine;
mod disk;
mod divergence;
mod evidence;
pub mod failover;
mod families;
mod form;
pub mod full_disk;
mod heartbeat;
mod kill;
mod large_state;
mod last_day;
mod load_balancer;
mod metered;
mod network_policy;
mod node_identity;
mod operations;
mod overlay;
mod partition;
mod pod_certificates;
mod pod_routes;
mod recovery;
mod relay;
mod releases;
mod server_copies;
mod servers_behind_nat;
mod settings;
mod slow_hardware;
mod state_files;
mod storage;
mod tasks;
mod upgrade;
mod values;
mod watch;
mod wireguard;
mod witness;

pub use crate::harness::client;
