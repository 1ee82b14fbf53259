//! Protocols and files that servers and agents share.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`child`] | the environment of the programs that Coracle runs |
//! | [`cluster_client`] | the client of commands for the API server of a kubeconfig's context |
//! | [`cluster_images`] | the names and the protocol of the images that are pushed to the cluster |
//! | [`deleted_pods`] | the protocol for the logs of deleted pods |
//! | [`dns`] | DNS messages, and name resolution without the C library |
//! | [`endpoint`] | a typed request to a node or a server, and why it has failed |
//! | [`evidence`] | what nodes and servers have observed about applications |
//! | [`exposition`] | the formats in which metrics are served |
//! | [`files`] | atomic file writes and folder changes |
//! | `finding` | one thing that is wrong, as `coracle status`, the dashboard, metrics and alerts share it |
//! | `finding_code` | the codes of findings, declared once |
//! | [`findings`] | persistent problems of this machine, for the Node's condition and `coracle status` |
//! | [`fstab`] | whether the disk of a folder is mounted |
//! | [`grpc`] | gRPC calls and a server, for probes and plug-ins |
//! | [`hardware`] | a fingerprint of the machine that does not travel with its disk |
//! | [`history`] | a day of figures about workloads and nodes |
//! | [`ingress`] | the names and settings of the ingress proxy |
//! | [`instance`] | the names that keep two instances on one machine apart |
//! | [`join`] | the protocol by which a machine joins a cluster |
//! | [`link`] | how the API server reaches a node's HTTP service without a port on the node |
//! | [`overlay`] | the values of `--flannel-backend`, and what nodes report about their network |
//! | [`partial_file`] | the receiver of large files, which resumes, syncs and verifies |
//! | [`pod`] | rules that depend only on a pod's specification |
//! | [`pod_key`] | the keys of pod certificates, and the requests that prove them |
//! | [`pull_failure`] | why a node cannot get an image, as a pod's status carries it |
//! | [`query`] | query strings |
//! | [`routes`] | every route of Coracle's own, and who may call it |
//! | [`server_hints`] | addresses of servers that the administrator has supplied |
//! | [`room`] | the owner of each disk: its free space, grants of room, and the order of reclaiming |
//! | [`status`] | the parts of a server's status |
//! | [`upgrade`] | releases, and the protocol by which servers upgrade a machine |
#![forbid(unsafe_code)]

pub mod child;
pub mod cluster_client;
pub mod cluster_images;
pub mod deleted_pods;
pub mod dns;
pub mod endpoint;
pub mod evidence;
pub mod exposition;
pub mod files;
mod finding;
mod finding_code;
pub mod findings;
pub mod fstab;
pub mod grpc;
pub mod hardware;
pub mod history;
pub mod ingress;
pub mod instance;
pub mod join;
pub mod link;
pub mod overlay;
pub mod partial_file;
pub mod pod;
pub mod pod_key;
pub mod pull_failure;
pub mod query;
pub mod room;
pub mod routes;
pub mod server_hints;
pub mod status;
pub mod upgrade;

pub use coracle_apimachinery::pem;
