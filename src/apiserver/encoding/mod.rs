//! Request and response bodies.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`codec`] | decodes requests and encodes responses |
//! | [`convert`] | conversion between served versions and the storage version |

pub mod codec;
pub mod convert;
