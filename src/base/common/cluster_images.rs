//! The names and the protocol of the images that are pushed to the cluster.
//!
//! The API's port serves the OCI distribution specification below [`BASE`]. The first component of a repository is its namespace.

use std::time::Duration;

use coracle_apimachinery::body::Body;
use http::Method;
use http_body::Body as _;
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};

/// The registry part of the name of a pushed image. No request for it leaves the cluster.
pub const DOMAIN: &str = "cluster.coracle.local";
/// Takes the place of a registry's `/v2`.
pub const BASE: &str = "/coracle/images/v2";
/// The API group in RBAC rules.
pub const GROUP: &str = "images.coracle.io";
/// The resource in RBAC rules. Its names are repositories without their namespace.
pub const RESOURCE: &str = "images";
/// With this header a node pulls for one of its pods, `NAMESPACE/NAME`.
pub const POD_HEADER: &str = "coracle-pod";
/// The response to the upload of a tag names the digest that the tag had before, if that was another.
pub const PREVIOUS_DIGEST_HEADER: &str = "coracle-previous-digest";
/// With this parameter and a digest, the start of an upload returns the unfinished upload of that digest.
pub const RESUME_PARAMETER: &str = "resume";
/// The names in one such request.
pub const REMOVED_NAMES_MAX: usize = 200;
/// The largest manifest, in bytes.
pub const MAX_MANIFEST: usize = 4 << 20;

/// No repository has this name, because a component cannot begin with an underscore.
const LISTING: &str = "_images";

/// Splits the name of a pushed image, with or without a tag or digest, into its namespace and the rest.
#[must_use]
pub fn split_name(image: &str) -> Option<(&str, &str)> {
    image.strip_prefix(DOMAIN)?.strip_prefix('/')?.split_once('/')
}

/// Whether an image name is in [`DOMAIN`], even if it lacks a namespace.
#[must_use]
pub fn is_in_domain(image: &str) -> bool {
    image.strip_prefix(DOMAIN).is_some_and(|rest| rest.starts_with('/'))
}

/// The path of the [`Listing`] of one namespace, or of all.
#[must_use]
pub fn listing_path(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("{BASE}/{namespace}/{LISTING}"),
        None => format!("{BASE}/{LISTING}"),
    }
}

/// Reads the rest of a refused upload in the background, for a few seconds. Closing an HTTP/1.1 connection with unread data resets it,
/// and the client would miss the response.
pub fn discard_body(mut body: Body) {
    const TIMEOUT: Duration = Duration::from_secs(5);
    if !body.is_end_stream() {
        let drain = async move { while let Some(Ok(_)) = body.frame().await {} };
        coracle_tasks::spawn(async move { drop(tokio::time::timeout(TIMEOUT, drain).await) });
    }
}

/// A path below [`BASE`]. Its parts are not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route<'a> {
    /// Empty in the listing of all namespaces.
    pub namespace: &'a str,
    /// The repository without its namespace. It is empty in a listing.
    pub repository: &'a str,
    pub target: Target<'a>,
}

/// What a [`Route`] addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    Listing,
    Tags,
    /// A manifest, by its tag or digest.
    Manifest(&'a str),
    /// The manifests whose subject has this digest.
    Referrers(&'a str),
    Blob(&'a str),
    /// The start of an upload.
    Uploads,
    /// The upload with this ID.
    Upload(&'a str),
    /// The purge of the image with this tag or digest. A `GET` only returns what a `POST` would purge.
    Purge(&'a str),
}

impl<'a> Route<'a> {
    /// Reads a decoded path from its end, because a repository may have components such as `blobs`.
    #[must_use]
    pub fn parse(path: &'a str) -> Option<Self> {
        let rest = path.strip_prefix(BASE)?.strip_prefix('/')?;
        if rest == LISTING {
            return Some(Self { namespace: "", repository: "", target: Target::Listing });
        }
        let (namespace, rest) = rest.split_once('/').filter(|(namespace, _)| !namespace.is_empty())?;
        if rest == LISTING {
            return Some(Self { namespace, repository: "", target: Target::Listing });
        }
        let (head, last) = rest.rsplit_once('/')?;
        let (repository, target) = match (head.rsplit_once('/')?, last) {
            ((repository, "blobs"), "uploads") => (repository, Target::Uploads),
            ((repository, "blobs"), digest) => (repository, Target::Blob(digest)),
            ((repository, "manifests"), reference) => (repository, Target::Manifest(reference)),
            ((repository, "purges"), reference) => (repository, Target::Purge(reference)),
            ((repository, "referrers"), digest) => (repository, Target::Referrers(digest)),
            ((repository, "tags"), "list") => (repository, Target::Tags),
            ((parent, "uploads"), "") => (parent.strip_suffix("/blobs")?, Target::Uploads),
            ((parent, "uploads"), id) => (parent.strip_suffix("/blobs")?, Target::Upload(id)),
            _ => return None,
        };
        (!repository.is_empty()).then_some(Self { namespace, repository, target })
    }

    /// The verb that RBAC must allow. Every step of an upload needs `create`, including its cancellation.
    #[must_use]
    pub fn verb(&self, method: &Method) -> &'static str {
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        match self.target {
            Target::Uploads | Target::Upload(_) => "create",
            Target::Purge(_) => "purge",
            Target::Listing | Target::Tags if is_read => "list",
            _ if is_read => "get",
            _ if method == Method::DELETE => "delete",
            _ => "create",
        }
    }
}

/// The pushed images, by namespace. A namespace without any is listed only if it was requested by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listing {
    pub namespaces: Vec<NamespaceListing>,
}

/// The pushed images of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NamespaceListing {
    pub name: String,
    /// The bytes of all its images, in which shared layers count once.
    pub used: u64,
    pub quota: u64,
    pub images: Vec<ListedImage>,
}

/// A tag, or a manifest that has no tag and belongs to no index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListedImage {
    /// The repository without its namespace.
    pub repository: String,
    pub tag: Option<String>,
    pub digest: String,
    /// The bytes of its manifests, configurations and compressed layers, for all platforms.
    pub size: u64,
    /// When it was pushed, in RFC 3339.
    pub pushed: String,
}

/// What a purge erases, and what stays. Names of images lack the domain and the namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Purge {
    /// A removed tag may have named several images, one after the other.
    pub digests: Vec<String>,
    /// The tags that these images have, or had when they were removed.
    pub tags: Vec<String>,
    /// How many manifests, configurations and layers are erased.
    pub erased_files: usize,
    /// How many stay, because other images use them.
    pub shared_files: usize,
    /// Some of those images.
    pub shared_with: Vec<String>,
    /// The latest images of the repository that have no tag, or that were removed but not purged.
    pub earlier: Vec<String>,
    /// The servers that have erased the files.
    pub servers: Vec<String>,
    /// Each other server, with the reason.
    pub missing_servers: Vec<String>,
    /// The place of backups in which the servers are not allowed to erase anything.
    pub backup: Option<String>,
    pub copies: Copies,
}

/// What the nodes have done with their copies of removed images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Copies {
    /// How many nodes have responded. They have no copy except those in `kept`.
    pub nodes: usize,
    pub kept: Vec<KeptCopy>,
    pub missing_nodes: Vec<String>,
}

/// A node's copy of a removed image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeptCopy {
    pub node: String,
    /// `NAME@DIGEST`.
    pub image: String,
    pub reason: KeptFor,
}

/// Why a node keeps a [`KeptCopy`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KeptFor {
    /// Pods use it. Only those of the image's own namespace are named.
    Pods(Vec<String>),
    /// The same image has another name, under which it has not been removed.
    OtherName,
    /// The cluster has a record of neither the image nor its removal.
    NoRecord,
    /// The node's administrator has imported or pulled it too.
    #[default]
    Administrator,
}

/// The body of an error in the distribution specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Errors {
    pub errors: Vec<ErrorEntry>,
}

/// One of [`Errors`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorEntry {
    /// A code such as `BLOB_UNKNOWN`.
    pub code: String,
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rest: &str) -> Option<String> {
        let path = format!("{BASE}/{rest}");
        Route::parse(&path).map(|route| format!("{} {} {:?}", route.namespace, route.repository, route.target))
    }

    #[test]
    fn a_repository_may_contain_the_words_of_the_protocol() {
        for (path, expected) in [
            ("shop/web/manifests/v1", r#"shop web Manifest("v1")"#),
            ("shop/blobs/manifests/manifests/uploads", r#"shop blobs/manifests Manifest("uploads")"#),
            ("shop/a/blobs/uploads/blobs/sha256:1", r#"shop a/blobs/uploads Blob("sha256:1")"#),
            ("shop/web/blobs/uploads/", "shop web Uploads"),
            ("shop/web/blobs/uploads", "shop web Uploads"),
            ("shop/web/blobs/uploads/7", r#"shop web Upload("7")"#),
            ("shop/tags/tags/list", "shop tags Tags"),
            ("shop/_images", "shop  Listing"),
            ("_images", "  Listing"),
        ] {
            assert_eq!(parse(path).as_deref(), Some(expected), "{path}");
        }
        for path in ["", "shop", "shop/manifests/v1", "/web/manifests/v1", "shop//manifests/v1", "shop/web/uploads/7"] {
            assert_eq!(parse(path), None, "{path}");
        }
    }

    #[test]
    fn only_reading_needs_no_right_to_write() {
        let verb = |method, rest: &str| Route::parse(&format!("{BASE}/shop/{rest}")).unwrap().verb(&method);
        assert_eq!(verb(Method::HEAD, "web/blobs/sha256:1"), "get");
        assert_eq!(verb(Method::GET, "web/tags/list"), "list");
        assert_eq!(verb(Method::PUT, "web/manifests/v1"), "create");
        assert_eq!(verb(Method::DELETE, "web/manifests/v1"), "delete");
        assert_eq!(verb(Method::POST, "web/purges/v1"), "purge");
        assert_eq!(verb(Method::GET, "web/purges/v1"), "purge");
        assert_eq!(verb(Method::GET, "web/blobs/uploads/7"), "create");
        assert_eq!(verb(Method::DELETE, "web/blobs/uploads/7"), "create");
    }

    #[test]
    fn another_registry_is_not_in_the_domain() {
        assert_eq!(split_name("cluster.coracle.local/shop/a/web:1"), Some(("shop", "a/web:1")));
        assert_eq!(split_name("cluster.coracle.local/web:1"), None);
        assert!(is_in_domain("cluster.coracle.local/web:1"));
        assert!(!is_in_domain("cluster.coracle.local.example/shop/web"));
    }
}
