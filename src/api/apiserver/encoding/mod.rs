//! Request and response bodies.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`codec`] | decodes requests and encodes responses |
//! | [`compression`] | gzip for large responses |
//! | [`convert`] | conversion between served versions and the storage version |

pub mod codec;
pub mod compression;
pub mod convert;
