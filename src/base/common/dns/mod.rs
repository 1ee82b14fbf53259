//! DNS messages, and name resolution without the C library.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`name_server`] | one server of the host's resolv.conf, queried by hickory-resolver |
//! | [`resolv_conf`] | the host's servers and search domains |
//! | [`resolve`] | name resolution like glibc's, whose static build cannot load NSS |
//! | [`wire`] | message encoding and decoding (pure) |

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod fake;
pub mod name_server;
pub mod resolv_conf;
pub mod resolve;
pub mod wire;
