//! The controllers of APIServices.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`availability`] | the condition `Available` of APIServices |
//! | [`registration`] | the APIServices of locally served groups and versions |
//! | [`trust`] | ConfigMap `kube-system/extension-apiserver-authentication` |

pub mod availability;
pub mod registration;
pub mod trust;
