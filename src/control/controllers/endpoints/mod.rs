//! What is behind Services: three controllers and what they share.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`endpointslice`] | EndpointSlices of Services with a selector |
//! | [`endpoint`] | Endpoints of Services with a selector |
//! | [`mirroring`] | EndpointSlices from Endpoints that somebody else wrote |
//! | [`backend`] | the pods behind a Service, with their addresses and ports |
//! | [`dns`] | the nodes behind the metrics port of the cluster DNS |
//! | [`slices`] | which slices to write so that the wanted endpoints are there |
//! | [`trigger`] | when the change happened that a slice publishes |

pub mod endpoint;
pub mod endpointslice;
pub mod mirroring;

mod backend;
mod dns;
mod slices;
mod trigger;
