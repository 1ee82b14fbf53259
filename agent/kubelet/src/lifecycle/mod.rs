//! Starting and stopping the containers of a pod.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`backoff`] | the restart delays that users see as `CrashLoopBackOff` and `ImagePullBackOff` |
//! | [`hooks`] | lifecycle hooks: `postStart` and `preStop` |
//! | [`image_pull`] | makes sure that a container has its image |
//! | [`observed`] | what is known about one pod from the outside world |
//! | [`plan`] | what to do next for a pod that should run |
//! | [`steps`] | carries out the steps of a plan, one after the other: the shell around `super::plan`. |
//! | [`stop`] | ending containers as their specification says |

pub mod backoff;
pub mod hooks;
pub mod image_pull;
pub mod observed;
pub mod plan;
pub mod steps;
pub mod stop;
