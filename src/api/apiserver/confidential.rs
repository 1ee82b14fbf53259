//! Which refusals must not be written down. The message of a refused write quotes the request, that of a failed patch also the
//! stored object; the caller may read them, the readers of logs may not.

/// Stands in for such a message.
pub const WITHHELD: &str = "withheld: the message may quote the object";

/// Whether a request is a write whose object holds credentials or configuration.
pub fn is_confidential_write(verb: &str, group: &str, resource: &str, subresource: &str) -> bool {
    let is_confidential = matches!(
        (group, resource, subresource),
        ("", "secrets" | "configmaps", _)
            | ("", "serviceaccounts", "token")
            | ("authentication.k8s.io", "tokenreviews", _)
    );
    is_confidential && matches!(verb, "create" | "update" | "patch" | "delete" | "deletecollection")
}
