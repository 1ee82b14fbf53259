//! From a URL to a verb.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`call`] | one request to a resource on its way through a verb, and the answers verbs give |
//! | [`deadline`] | `?timeout=`: how long a request may take |
//! | [`dispatch`] | from a call to what its verb does |
//! | [`negotiate`] | content negotiation: what the client accepts and in which shape it wants objects |
//! | [`options`] | the options of each verb |
//! | [`query`] | the query of a URL: decoded pairs, and Go's reading of booleans and numbers |
//! | [`request`] | the fixed URL grammar: what a request is about, as upstream's `RequestInfo` |

pub mod call;
pub mod deadline;
pub mod dispatch;
pub mod negotiate;
pub mod options;
pub mod query;
pub mod request;
