//! Connections to the API's port.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`listener`] | TLS, HTTP, credentials, and limits for unauthenticated clients |
//! | [`protocols`] | Coracle's own protocols on the same port |
//! | [`traffic`] | whether a connection is in use |

pub mod listener;
pub mod protocols;
pub mod traffic;
