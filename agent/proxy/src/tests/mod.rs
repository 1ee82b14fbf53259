//! The proxy between real clients and backends on loopback.

mod backends;
mod filters;
mod limits;
pub(crate) mod mutation;
mod owners;
mod protocols;
mod support;
mod tenants;
mod tls;
