//! From a URL to a verb.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`backlog`] | what a user's open requests may retain |
//! | [`call`] | the context of a resource request, and response helpers |
//! | [`deadline`] | `?timeout=`: how long a request may take |
//! | [`dispatch`] | selects the handler of a verb |
//! | [`metering`] | the budget of a request |
//! | [`negotiate`] | content negotiation |
//! | [`options`] | the options of each verb |
//! | [`query`] | query parameters, parsed as Go does |
//! | [`request`] | the URL grammar: upstream's `RequestInfo` |

pub mod backlog;
pub mod call;
pub mod deadline;
pub mod dispatch;
pub mod metering;
pub mod negotiate;
pub mod options;
pub mod query;
pub mod request;
