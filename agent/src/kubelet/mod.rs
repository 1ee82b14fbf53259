//! The kubelet: the node and its pods in the API, one task per pod, the node's HTTP service.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`node`], [`node_sync`], [`addresses`] | the Node object, its registration, status and lease |
//! | [`manager`], [`static_pods`], [`mirror`] | which pods there are: from the API, from files, from durable copies |
//! | [`admission`], [`sysctl`], [`resize`] | pods and resizes that the node refuses |
//! | [`limits`] | what one pod may cost |
//! | [`runtime_class`] | pods that ask for another container runtime |
//! | [`worker`] | the task of one pod around a pure state machine: `step(event) -> actions` |
//! | [`observed`], [`plan`] | what is known of a pod, and what to do next (pure) |
//! | [`status`], [`conditions`], [`container_status`] | the status in the API (pure) |
//! | [`steps`], [`image_pull`], [`stop`] | starting and ending containers, getting their images |
//! | [`report`] | the patch that brings a status into the API |
//! | [`config`], [`labels`], [`apparmor`] | configurations for the runtime (pure) |
//! | [`env`], [`env_file`], [`service_env`], [`expansion`], [`field_ref`] | variables of containers |
//! | [`hosts`], [`resolv_conf`], [`files`] | hosts, hostname, resolver configuration; termination messages; durable copies |
//! | `propagation`, `nested_mounts` | shared mounts for `mountPropagation`; mount points inside read-only volumes |
//! | [`pod_logs`] | where containers log, and the links that collectors of logs find them by |
//! | [`probe`], [`hooks`], [`http_get`], [`dial`] | probes and lifecycle hooks |
//! | [`qos`], [`backoff`], [`containers`] | rules that follow from the specification |
//! | [`addresses`], [`node_address`] | which addresses the machine has; those of the node as they change |
//! | [`events`], [`object_watch`] | events; ConfigMaps and Secrets that pods mount |
//! | [`reads`] | what pods need of the API, with copies for times without a server |
//! | [`metrics`] | what the kubelet counts of its own work |
//! | [`usage`], [`full_volumes`] | what node and pods use now; claims without room |
//! | [`server`] | the node's HTTP service: logs, exec, attach, port-forward, statistics |
//! | [`eviction`] | ends pods when the node runs short, or when they store more than they may |
//! | [`reserves`] | what the node keeps from pods |
//! | [`shutdown`] | stops the pods in order before the machine goes down |
//! | [`context`] | what all workers share |
//! | `testing` | a node without a kernel, for tests |
//!
//! # Tasks
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | manager | the map of workers | with the agent | with the agent |
//! | worker | one pod | when the pod appears | when nothing of it is left, or with the agent |
//! | probe | one probe of one container | when it runs | when it ends |
//! | node | Node object and lease | with the agent | with the agent |
//! | eviction | the node's shortages | with the agent | with the agent |
//! | shutdown | the socket of `coracle stop-pods` | with the agent | with the agent |
//! | events | counts of events | with the agent | with the agent |
//! | object watch | followers of one ConfigMap or Secret | first volume that shows it | last one |

pub mod addresses;
pub mod admission;
pub mod apparmor;
pub mod backoff;
pub mod conditions;
pub mod config;
pub mod container_status;
pub mod containers;
pub mod context;
pub mod dial;
pub mod env;
pub mod env_file;
pub mod events;
pub mod eviction;
pub mod expansion;
pub mod field_ref;
#[cfg(test)]
mod field_tests;
pub mod files;
pub mod full_volumes;
pub mod hooks;
pub mod hosts;
pub mod http_get;
pub mod image_pull;
pub mod labels;
pub mod limits;
pub mod manager;
pub mod metrics;
pub mod mirror;
mod nested_mounts;
pub mod node;
pub mod node_address;
pub mod node_sync;
pub mod object_watch;
pub mod observed;
pub mod plan;
pub mod pod_logs;
pub mod probe;
mod propagation;
pub mod qos;
pub mod reads;
pub mod report;
pub mod reserves;
pub mod resize;
pub mod resolv_conf;
pub mod runtime_class;
pub mod server;
pub mod service_env;
pub mod shutdown;
pub mod static_pods;
pub mod status;
pub mod steps;
pub mod stop;
pub mod sysctl;
#[cfg(test)]
pub mod testing;
pub mod usage;
pub mod worker;
