//! Stories of several machines: servers that form a cluster and lose each other, disks that stall, agents cut off.
//!
//! Each story under load ends with every acknowledged write on every server and a linearizable history. Those marked
//! `ignore` take long; `tests/run faults` runs them.
//!
//! # Layout
//! - `switch`: the network, with partitions, loss and delay
//! - `hosts`: machines on it, and what runs there
//! - `disks`: disks that stall, fail and lose power
//! - `client`, `load`, `history`: clients, their responses, and whether that can be
//! - `form`, `kill`, `partition`, `disk`, `address`, `api_address`, `agents`, `watch`, `families`, `load_balancer`, `network_policy`, `overlay`, `settings`, `operations`, `releases`, `tasks`, `upgrade`: the stories

mod client;
mod disks;
mod history;
pub mod hosts;
mod load;
mod switch;

mod address;
pub mod agents;
mod api_address;
mod cloud;
mod disk;
mod families;
mod form;
mod kill;
mod load_balancer;
mod network_policy;
mod operations;
mod overlay;
mod partition;
mod releases;
mod settings;
mod storage;
mod tasks;
mod upgrade;
mod watch;
