//! The kinds that are served.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`fields`] | which fields of a kind a field selector may name, and what they read as |
//! | [`groups`] | the built-in API groups |
//! | [`registry`] | what is served right now |
//! | [`resources`] | `Resource`: one row per kind |
//! | [`row_builder`] | the builder methods with which `super::rows` are written |
//! | [`rows`] | `RESOURCES`: the rows of all built-in kinds |
//! | [`verbs`] | what can be done with a kind |

pub mod fields;
pub mod groups;
pub mod registry;
pub mod resources;
pub mod row_builder;
pub mod rows;
pub mod verbs;
