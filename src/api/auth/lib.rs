//! Authentication, authorization and the cluster's PKI.
//!
//! # Layout
//! In the order a request meets them:
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`pki`] | authorities, leaves, sealed keys, join tokens, kubeconfigs |
//! | [`authn`] | [`Authenticator`]: credentials to [`Identity`] |
//! | [`x509`] | client certificates |
//! | [`service_account`], [`jwt`] | service-account tokens and their form |
//! | [`token_nodes`] | connections that end with the revocation of a node or a kubeconfig |
//! | [`legacy_token`] | service-account tokens that are kept in Secrets |
//! | [`bootstrap_token`], [`expiring_secret`] | tokens for joining machines |
//! | [`authn_config`], [`oidc`] | the AuthenticationConfiguration; tokens of other issuers |
//! | [`webhooks`] | authentication and authorization by another server |
//! | `expression` | CEL in both configurations |
//! | [`impersonation`] | acting as another user |
//! | [`identity`] | [`UserInfo`] and [`Identity`], the request extension for an authenticated caller or an in-process task |
//! | [`attributes`] | [`Attributes`] of a request, [`Decision`], upstream's forbidden texts |
//! | [`authorizer`], [`authz_config`] | [`Authorizer`]: the chain of authorizers; the AuthorizationConfiguration |
//! | [`routes`] | every route of Coracle's own, and who may call it |
//! | [`node`] | the node authorizer |
//! | [`node_claims`] | binds a node name to the first machine that used it |
//! | [`rbac`] | roles, bindings, the bootstrap policy |
//! | [`front_proxy`] | the client towards aggregated API servers |
//! | [`certificates`] | certificate signing requests |
//! | [`component_config`] | strict reading of the configuration files of upstream's API server |
#![forbid(unsafe_code)]

pub mod attributes;
pub mod authn;
pub mod authn_config;
pub mod authorizer;
pub mod authz_config;
pub mod bootstrap_token;
pub mod certificates;
pub mod component_config;
pub mod expiring_secret;
mod expression;
pub mod front_proxy;
pub mod identity;
pub mod impersonation;
pub mod jwt;
pub mod legacy_token;
pub mod node;
pub mod node_claims;
pub mod oidc;
pub mod pki;
pub mod rbac;
pub mod routes;
pub mod service_account;
pub mod token_nodes;
pub mod webhooks;
pub mod x509;

pub use attributes::{Attributes, Decision};
pub use authn::{Authenticator, PeerCertificate};
pub use authorizer::Authorizer;
pub use identity::{Identity, UserInfo};
pub use service_account::ServiceAccountTokens;
