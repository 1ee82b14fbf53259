//! The rules of Kubernetes that more than one part of Coracle needs, each once.
//!
//! # Layout
//! | module | what it holds | upstream |
//! | --- | --- | --- |
//! | [`quantity`], [`time`] | scalars with a canonical form | `apimachinery/pkg/api/resource`, `metav1.Time` |
//! | [`selector`] | labels and what selects by them | `apimachinery/pkg/labels` |
//! | [`conditions`] | what is observed of an object | `apimachinery/pkg/api/meta` |
//! | [`device_claim`] | how pods refer to ResourceClaims | `dynamic-resource-allocation/resourceclaim` |
//! | [`device_taint`] | taints of devices, their rules and tolerations | `dynamic-resource-allocation/resourceclaim` |
//! | [`resource`], [`qos`] | what containers and pods request and are limited to | `component-helpers/resource` |
//! | [`quota`] | what objects use of a ResourceQuota | `apiserver/pkg/quota` |
//! | [`address`] | which addresses may be endpoints | `core/validation` |
//! | [`ingress_ports`] | which Services precede the ingress proxy on a port | |
//! | [`load_balancer`] | the pool of load balancers' addresses, and what nodes announce of it | |
//! | [`failover`] | sightings of other machines, and the lease of fenced pods | |
//! | [`turns`] | pods of a Deployment that must not share their claim | |
//! | [`metered`] | the marks and times of a node on a metered link | |
//! | [`traffic`] | the bytes that a node exchanges with its cluster | |
//! | [`helm`] | the kinds and the namespace of the Helm controller | |
//! | [`taint`] | taints and tolerations | `component-helpers/scheduling/corev1` |
//! | [`node_features`] | what pods need of a kubelet, and what it can do | `component-helpers/nodedeclaredfeatures` |
//! | [`volume`] | names of claims, CSI volumes and their attachments | `pkg/volume/csi` |
//! | [`names`] | names of objects, labels and annotations | `apimachinery/pkg/util/validation` |
//! | [`duration`] | durations in Go's notation | `time` |
//! | [`pem`] | the textual form of keys and certificates | `encoding/pem` |
//! | [`percent`] | percent-decoding and query strings | `net/url` |
//! | [`printable`] | characters that logs and commands escape | |
//! | [`redact`] | users' values in messages, which alerts and reports hide | |
//! | [`regexp`] | regular expressions in Go's syntax | `regexp` |
//! | [`json`] | members, depth and size of documents; reading of deep ones | |
//! | [`scan`] | parts of a document, without decoding it | |
//! | [`field_selector`] | the grammar of `fieldSelector=` | `apimachinery/pkg/fields` |
//! | [`field`] | field errors of validation | `apimachinery/pkg/util/validation/field` |
//! | [`status`] | `metav1.Status`: what a failure looks like outside | `apimachinery/pkg/api/errors` |
//! | [`schedule`], [`timezone`] | when a CronJob runs | `robfig/cron` |
//! | [`clock`] | the time for credentials, and whether the system clock can be trusted | |
//! | [`migration`] | the marks of a cluster that came from k3s | |
//! | [`mirror`] | second copies of small state files | |
//! | [`metrics`] | counters and the text format of Prometheus | `component-base/metrics` |
//! | [`client`] | requests, watches and shared caches: one client for all | `client-go` |
//! | [`reading`] | results of scans, and the objects that cannot be decoded | |
//! | [`quarantine`] | sets aside objects whose processing ends the process or exceeds its [`budget`] | |
//! | [`defaults`] | the switches of a cluster | |
//! | [`kubernetes`] | the version of Kubernetes | `component-base/version` |
//! | [`statusz`] | the page `/statusz` | `apiserver/pkg/server/statusz` |
//! | [`release`] | which release this binary is, and the cluster versions that it supports | |
//! | [`ordering`], `instances` | sorts and decoders that are compiled once for all crates | |
//! | [`intern`] | one allocation for equal values | `unique` |
//! | [`error_chain`] | an error with its causes as one line | |
//! | [`body`] | the one type of request and answer bodies | |
#![forbid(unsafe_code)]

pub mod address;
pub mod body;
pub mod client;
pub mod clock;
pub mod conditions;
pub mod defaults;
pub mod device_claim;
pub mod device_taint;
pub mod duration;
pub mod error_chain;
pub mod failover;
pub mod field;
pub mod field_selector;
pub mod helm;
pub mod ingress_ports;
#[doc(hidden)]
pub mod instances;
pub mod intern;
pub mod json;
pub mod kubernetes;
pub mod load_balancer;
pub mod metered;
pub mod metrics;
pub mod migration;
pub mod mirror;
pub mod names;
pub mod node_features;
pub mod ordering;
pub mod pem;
pub mod percent;
pub mod printable;
pub mod qos;
pub mod quantity;
pub mod quarantine;
pub mod quota;
pub mod reading;
pub mod redact;
pub mod regexp;
pub mod release;
pub mod resource;
pub mod scan;
pub mod schedule;
pub mod selector;
pub mod status;
pub mod statusz;
pub mod taint;
pub mod time;
pub mod timezone;
pub mod traffic;
pub mod turns;
pub mod volume;

pub use coracle_tasks::{budget, fair, memory, workers};
