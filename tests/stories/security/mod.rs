//! What a hostile pod, user or stranger tries on a real server. `tests/run security` runs these.

mod access;
mod admission;
mod audit;
mod control;
mod encryption;
mod exposure;
mod flow;
mod footprint;
mod identity;
mod limits;
mod metrics;
mod node;
mod own_ca;
mod rights;
mod rotation;
mod starvation;
mod token_secrets;
mod user_namespaces;
mod webhooks;
