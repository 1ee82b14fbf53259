//! The marks of a cluster that `coracle migrate` has taken over from k3s.

/// An annotation of the Namespace `kube-system` with k3s's version. While it exists the cluster can go back, so no volume is deleted.
pub const FROM: &str = "migration.coracle.io/from";
/// An annotation of a Node whose pods still run under k3s.
pub const PENDING: &str = "migration.coracle.io/pending";
