//! Keys and certificates of the cluster.
//!
//! Three authorities (server, client, request-header), the service-account signing key and the two join tokens are one
//! system record, sealed with the cluster key that every server holds on disk. Leaves live a year and are made anew
//! by each process, in process; nothing on disk is needed to renew them. All of it can be replaced while the cluster runs.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`authority`] | [`Authority`]: a CA that issues leaves |
//! | [`cluster_keys`] | [`ClusterKeys`]: everything secret the cluster shares, and its record form |
//! | [`supplied`] | keys that a new cluster takes from files |
//! | [`data_keys`] | [`DataKeys`]: what encrypts Secrets at rest |
//! | [`rotation`] | how all of it is replaced: phases, and what comes next |
//! | [`revocations`] | nodes whose credentials are revoked |
//! | [`user_tokens`] | the tokens of `coracle kubeconfig` |
//! | [`live_keys`] | [`LiveKeys`]: the keys as they are now |
//! | [`seal`] | [`ClusterKey`]: the AEAD key in `DATA/server/cluster.key` |
//! | [`kms`] | encryption of that file by an external key management service |
//! | [`record`] | the sealed record in the store and its copy on disk |
//! | [`server_leaf`] | the listener's certificate, swapped while connections live |
//! | [`files`] | what is written under the data dir: CA copies, tokens, kubeconfigs |
//! | [`server_name`] | the names of servers among themselves |
//! | [`sign`] | certificates for the keys of others |

pub mod authority;
pub mod cluster_keys;
pub mod data_keys;
pub mod files;
pub mod kms;
pub mod live_keys;
pub mod record;
pub mod revocations;
pub mod rotation;
pub mod seal;
pub mod server_leaf;
pub mod server_name;
pub mod sign;
pub mod supplied;
pub mod user_tokens;

pub use authority::{Authority, Leaf, LeafRequest, Usage};
pub use cluster_keys::{ClusterKeys, JoinSecrets};
pub use data_keys::DataKeys;
pub use live_keys::LiveKeys;
pub use seal::ClusterKey;
pub use server_leaf::ServerLeaf;

/// Where the cluster key lies under the data dir.
pub const CLUSTER_KEY: &str = "server/cluster.key";

/// What can go wrong with keys and certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("creating or reading a certificate")]
    Certificate(#[source] rcgen::Error),
    #[error("the certificate of an authority cannot be parsed")]
    BadAuthority,
    #[error("a key was refused")]
    BadKey,
    #[error("{} {problem}", path.display())]
    Supplied { path: std::path::PathBuf, problem: supplied::Problem },
    #[error("writing a kubeconfig")]
    Kubeconfig(#[source] serde_yaml::Error),
    #[error("the system's random number generator failed")]
    Random,
    #[error("accessing {}", path.display())]
    File {
        path: std::path::PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is not a cluster key (lines of 64 hexadecimal digits): restore it from a backup or another server", .0.display())]
    BadClusterKey(std::path::PathBuf),
    #[error(
        "the cluster's keys cannot be opened with {}: restore that file from a backup or another server of this cluster",
        .0.display()
    )]
    WrongClusterKey(std::path::PathBuf),
    #[error("the KMS plug-in at {}: {why}", socket.display())]
    Kms { socket: std::path::PathBuf, why: String },
    #[error("the record of the cluster's keys is not readable")]
    BadRecord(#[source] serde_json::Error),
    #[error("reading the cluster's keys")]
    Store(#[source] coracle_store::StoreError),
    #[error("storing the cluster's keys")]
    Propose(#[source] coracle_raft::ProposeError),
    #[error("the cluster's keys are already being replaced")]
    Rotating,
    #[error("the cluster's keys could not be updated because of repeated concurrent changes")]
    Busy,
    #[error(
        "{} nodes were revoked within a year, which is the limit; `coracle certificate rotate-ca` makes room",
        revocations::MAX_REVOCATIONS
    )]
    TooManyRevocations,
    #[error(
        "{} kubeconfigs are valid, which is the limit; `coracle kubeconfig revoke` makes room",
        user_tokens::MAX_TOKENS
    )]
    TooManyUserTokens,
    #[error("`{0}` is neither a DNS name nor an IP address")]
    BadName(String),
    #[error("the TLS library rejected this server's certificate")]
    Tls(#[source] rustls::Error),
}

impl From<rcgen::Error> for PkiError {
    fn from(error: rcgen::Error) -> PkiError {
        PkiError::Certificate(error)
    }
}
