//! The configuration, environment and files of sandboxes and containers.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`apparmor`] | the AppArmor profile of a container |
//! | [`cgroups`] | what the node and its settings add to the cgroups of a pod |
//! | [`config`] | sandbox and container configurations for the runtime, from a pod's specification |
//! | [`mod@env`] | the environment of a container |
//! | [`files`] | a pod's files below `DATA/agent/pods/<uid>` |
//! | [`hosts`] | `/etc/hosts` and the hostname of a pod |
//! | [`image_volumes`] | keeps an external runtime from hiding a claim behind an image's `VOLUME` |
//! | [`nested_mounts`] | mount points inside the volumes that the kubelet writes |
//! | [`pod_logs`] | log paths, and the links for log collectors |
//! | [`propagation`] | mount propagation on nodes whose mounts are private, as they are without systemd |
//! | [`resolv_conf`] | the resolv.conf of a pod |
//! | [`service_env`] | environment variables for Services |

pub mod apparmor;
pub mod cgroups;
pub mod config;
pub mod env;
pub mod files;
pub mod hosts;
pub mod image_volumes;
pub mod nested_mounts;
pub mod pod_logs;
pub mod propagation;
pub mod resolv_conf;
pub mod service_env;
