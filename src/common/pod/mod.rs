//! Rules that follow from the specification of a pod alone.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`containers`] | the containers of a pod by kind, and the rules that follow from the specification alone |
//! | [`expansion`] | `$(VAR)` in environment values, commands, arguments and subPathExpr |
//! | [`limits`] | what one pod may cost |

pub mod containers;
pub mod expansion;
pub mod limits;
