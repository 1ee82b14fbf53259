//! The proxy between real clients and backends on loopback.

mod backends;
mod closing;
mod cuts;
mod filters;
mod health;
mod limits;
mod middlewares;
pub(crate) mod mutation;
mod oddities;
mod owners;
mod passing;
mod protocols;
mod reuse;
pub(crate) mod support;
mod telemetry;
mod tenants;
mod tls;
