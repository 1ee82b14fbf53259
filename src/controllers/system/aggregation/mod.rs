//! The loops behind APIServices.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`availability`] | the condition `Available` of APIServices |
//! | [`registration`] | the APIServices of groups and versions that this server answers for itself, so that people and programs find all of them in one list |
//! | [`trust`] | ConfigMap `kube-system/extension-apiserver-authentication` |

pub mod availability;
pub mod registration;
pub mod trust;
