//! The API: one generic engine over stored bytes.
//!
//! # Layout
//! In the order a request flows through it:
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`listener`] | TLS, HTTP, credentials, bounds on what strangers can make us hold |
//! | [`traffic`] | whether a connection is in use |
//! | [`places`] | who may stay connected when not everybody can |
//! | [`protocols`] | protocols of our own on the same port |
//! | [`service`] | [`ApiServer`]: the whole API as one `tower::Service` |
//! | [`confidential`] | which refusals stay out of logs |
//! | [`failures`] | the log of requests that fail for a reason of the server's own |
//! | [`audit`] | the audit log |
//! | [`metrics`] | what is counted of requests |
//! | [`flowcontrol`], [`deadline`] | how many requests at once and whose, and how long each may take |
//! | [`query`], [`request`] | the URL grammar: [`request::RequestInfo`] |
//! | [`resources`], [`rows`] with `row_builder`, [`registry`] | what a row says of a kind; those of built-in kinds; all kinds served right now |
//! | [`groups`] | the built-in API groups |
//! | [`definitions`] | CustomResourceDefinitions and the rows that come of them |
//! | [`aggregation`] | groups that other API servers answer for |
//! | [`verbs`] | what can be done with a kind |
//! | [`discovery`], [`openapi`], [`health`] | `/api`, `/apis`; `/openapi/v3`; `/livez`, `/readyz`, `/version` |
//! | [`call`], [`negotiate`] | one request to a resource, and the shapes of answers |
//! | [`dispatch`] | from a call to what its verb does |
//! | [`options`], [`fields`] | the options of each verb; fields that selectors may name |
//! | [`read`], [`collection`], [`list`] | get; collections read in stretches; list |
//! | [`watch`] | watch |
//! | [`node_index`] | lists and watches of the pods of one node |
//! | [`pod_network`] | the view of all pods that nodes get for NetworkPolicies |
//! | [`write`], [`patch`], [`delete`] | create and update, patch, delete and deletecollection |
//! | [`prepare`] | what every write passes on its way to the store |
//! | [`admit`], [`forms`] | the way into admission; objects in the versions that webhooks and policies ask for |
//! | [`bounds`] | limits on the size and shape of bodies and stored objects |
//! | [`confine`] | what an update may not change |
//! | [`subresource`] | what lies below an object's path |
//! | [`relay`] | requests that go on to somebody else's server |
//! | [`links`] | which nodes can be reached, and how |
//! | `node_streams` | shares of the streams to a node |
//! | [`reviews`] | kinds that are questions, and token requests |
//! | [`usage`] | `metrics.k8s.io` |
//! | [`metadata`], [`tracking`] | what every object has, filled in and checked; `managedFields` |
//! | [`codec`], [`convert`], [`yaml`] | bodies, defaults, versions, answers as YAML |
//! | [`table`] | what `kubectl get` prints |

pub mod admit;
pub mod aggregation;
pub mod audit;
pub mod bounds;
pub mod call;
pub mod codec;
pub mod collection;
pub mod confidential;
pub mod confine;
pub mod convert;
pub mod deadline;
pub mod definitions;
pub mod delete;
pub mod discovery;
pub mod dispatch;
pub mod failures;
pub mod fields;
pub mod flowcontrol;
pub mod forms;
pub mod groups;
pub mod health;
pub mod links;
pub mod list;
pub mod listener;
pub mod metadata;
pub mod metrics;
pub mod negotiate;
pub mod node_index;
mod node_streams;
pub mod openapi;
pub mod options;
pub mod patch;
pub mod places;
pub mod pod_network;
pub mod prepare;
pub mod protocols;
pub mod query;
pub mod read;
pub mod registry;
pub mod relay;
pub mod request;
pub mod resources;
pub mod reviews;
mod row_builder;
pub mod rows;
pub mod service;
pub mod subresource;
pub mod table;
pub mod tracking;
pub mod traffic;
pub mod usage;
pub mod verbs;
pub mod watch;
pub mod write;
pub mod yaml;

pub use reviews::Answers;
pub use service::{ApiServer, Parts, client};

#[cfg(test)]
mod access_tests;
#[cfg(test)]
mod admission_tests;
#[cfg(test)]
mod bounds_tests;
#[cfg(test)]
mod collection_tests;
#[cfg(test)]
mod defaults_tests;
#[cfg(test)]
mod flow_rules_tests;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod pod_change_tests;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod upstream_tests;
