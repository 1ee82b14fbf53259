//! The kinds that are served.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`fields`] | the fields that field selectors support |
//! | [`groups`] | the built-in API groups |
//! | [`registry`] | the kinds that are currently served |
//! | [`resources`] | `Resource`: one row per kind |
//! | [`row_builder`] | builder methods for [`rows`] |
//! | [`rows`] | `RESOURCES`: the rows of all built-in kinds |
//! | [`verbs`] | the verbs that a kind supports |

pub mod fields;
pub mod groups;
pub mod registry;
pub mod resources;
pub mod row_builder;
pub mod rows;
pub mod verbs;
