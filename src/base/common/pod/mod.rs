//! Rules that depend only on a pod's specification.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`containers`] | the containers of a pod by kind |
//! | [`expansion`] | `$(VAR)` in environment values, commands, arguments and subPathExpr |
//! | [`limits`] | limits on the size of a pod |
//! | [`workload`] | the top workload of a pod |

pub mod containers;
pub mod expansion;
pub mod limits;
pub mod workload;
