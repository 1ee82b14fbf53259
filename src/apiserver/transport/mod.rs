//! Connections to the API's port.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`listener`] | TLS, HTTP, credentials, bounds on what strangers can make us hold |
//! | [`places`] | who may stay connected when not everybody can |
//! | [`protocols`] | protocols of our own on the same port |
//! | [`traffic`] | whether a connection is in use |

pub mod listener;
pub mod places;
pub mod protocols;
pub mod traffic;
