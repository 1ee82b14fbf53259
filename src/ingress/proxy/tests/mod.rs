//! The proxy between real clients and backends on loopback.

mod backends;
mod filters;
mod limits;
mod protocols;
mod support;
mod tls;
