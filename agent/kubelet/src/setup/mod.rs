//! The configuration, environment and files of sandboxes and containers.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`apparmor`] | which AppArmor profile a container of a pod runs under, from fields and from the annotations before them |
//! | [`config`] | sandbox and container configurations for the runtime, from a pod's specification |
//! | [`env`] | the environment of a container |
//! | [`files`] | files the kubelet writes for a pod below `DATA/agent/pods/<uid>`, and what it reads back from logs |
//! | [`hosts`] | `/etc/hosts` and the hostname of a pod |
//! | [`nested_mounts`] | mount points inside the volumes that the kubelet writes |
//! | [`pod_logs`] | where containers log, and the links that collectors of logs find them by |
//! | [`propagation`] | mount propagation on nodes whose mounts are private, as they are without systemd |
//! | [`resolv_conf`] | the resolv.conf of a pod, by the rules of upstream's kubelet, from the file of the host that k3s would choose |
//! | [`service_env`] | environment variables that name the Services a container can reach, as Docker links did |

pub mod apparmor;
pub mod config;
pub mod env;
pub mod files;
pub mod hosts;
pub mod nested_mounts;
pub mod pod_logs;
pub mod propagation;
pub mod resolv_conf;
pub mod service_env;
