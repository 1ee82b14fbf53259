//! Paths and queries of the loopback registry, and those of one namespace in the cluster.
//!
//! A path is forwarded only if every part has been validated, so nothing on the way can resolve it to another one.

use coracle_common::cluster_images::{BASE, Route, Target};
use http::StatusCode;
use url::form_urlencoded;

use super::Rejection;
use crate::name::is_repository;

const ROOT: &str = "/v2/";
/// The parameters of the distribution specification, except `from`: all repositories of a namespace share their blobs.
const PARAMETERS: [&str; 6] = ["artifactType", "digest", "digest-algorithm", "last", "mount", "n"];

/// The cluster's path for one of the registry. It is valid only if [`route`] accepts it.
pub(super) fn to_cluster(namespace: &str, path: &str) -> Result<String, Rejection> {
    let rest = path.strip_prefix(ROOT).ok_or_else(unknown)?;
    // Some clients encode the colon of a digest. No other escape is decoded.
    Ok(format!("{BASE}/{namespace}/{}", rest.replace("%3A", ":").replace("%3a", ":")))
}

pub(super) fn route(path: &str) -> Result<Route<'_>, Rejection> {
    let route = Route::parse(path).ok_or_else(unknown)?;
    let is_plain = match route.target {
        Target::Listing | Target::Purge(_) => return Err(unknown()),
        Target::Tags | Target::Uploads => true,
        Target::Manifest(last) | Target::Referrers(last) | Target::Blob(last) | Target::Upload(last) => {
            is_segment(last)
        }
    };
    if !is_repository(route.repository) {
        let message =
            format!("repository {:?}: expected lower-case letters, digits and single separators", route.repository);
        return Err(Rejection::new(StatusCode::BAD_REQUEST, "NAME_INVALID", message));
    }
    if is_plain { Ok(route) } else { Err(unknown()) }
}

/// The query for the cluster, with its `?` unless it is empty.
pub(super) fn query(original: &str) -> String {
    let known = form_urlencoded::parse(original.as_bytes()).filter(|(name, _)| PARAMETERS.contains(&&**name));
    let kept = form_urlencoded::Serializer::new(String::new()).extend_pairs(known).finish();
    if kept.is_empty() { kept } else { format!("?{kept}") }
}

/// The registry's form of a `Location` or a `Link` from the cluster.
pub(super) fn from_cluster(namespace: &str, value: &str) -> Option<String> {
    let (bracket, target) = value.strip_prefix('<').map_or(("", value), |target| ("<", target));
    let rest = target.strip_prefix(BASE)?.strip_prefix('/')?.strip_prefix(namespace)?.strip_prefix('/')?;
    Some(format!("{bracket}{ROOT}{rest}"))
}

fn is_segment(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:=+~".contains(&byte);
    !matches!(text, "" | "." | "..") && text.bytes().all(is_allowed)
}

fn unknown() -> Rejection {
    Rejection::new(StatusCode::NOT_FOUND, "UNSUPPORTED", "this path is not part of the OCI distribution specification")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(path: &str) -> Option<String> {
        let mapped = to_cluster("shop", path).ok()?;
        route(&mapped).ok()?;
        Some(mapped.replace(BASE, ""))
    }

    #[test]
    fn a_path_stays_in_its_namespace() {
        assert_eq!(forwarded("/v2/team/web/manifests/1.0").unwrap(), "/shop/team/web/manifests/1.0");
        assert_eq!(forwarded("/v2/web/blobs/sha256%3A12").unwrap(), "/shop/web/blobs/sha256:12");
        assert_eq!(forwarded("/v2/web/blobs/uploads/").unwrap(), "/shop/web/blobs/uploads/");
        for path in [
            "/api/v1/secrets",
            "/v2/_images",
            "/v2/../other/web/manifests/1",
            "/v2/%2e%2e/other/web/manifests/1",
            "/v2/..%2fother%2fweb/manifests/1",
            "/v2//other/web/manifests/1",
            "/v2/web/manifests/..",
            "/v2/web/manifests/%2e%2e",
            "/v2/web/manifests/..%2F..%2F..%2Fother",
            r"/v2/web/manifests/..\..\..\other",
            "/v2/web/blobs/uploads/../../../../other/web/tags/list",
            "/v2/web/manifests/",
        ] {
            assert_eq!(forwarded(path), None, "{path}");
        }
    }

    #[test]
    fn only_the_parameters_of_the_protocol_are_forwarded() {
        assert_eq!(query("watch=1&resume=x"), "");
        assert_eq!(query("mount=sha256:1&from=../other/a&n=1"), "?mount=sha256%3A1&n=1");
    }

    #[test]
    fn locations_and_links_lose_the_namespace() {
        let back = |value: &str| from_cluster("shop", &value.replace("BASE", BASE));
        assert_eq!(back("BASE/shop/web/blobs/uploads/7").unwrap(), "/v2/web/blobs/uploads/7");
        assert_eq!(
            back(r#"<BASE/shop/web/tags/list?n=1>; rel="next""#).unwrap(),
            r#"</v2/web/tags/list?n=1>; rel="next""#
        );
        assert_eq!(back("BASE/shop2/web/blobs/uploads/7"), None);
        assert_eq!(back("https://example.com/"), None);
    }
}
