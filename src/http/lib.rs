//! HTTP and TLS connections of every component.
#![forbid(unsafe_code)]

pub mod places;
pub mod tls;
pub mod websocket;
