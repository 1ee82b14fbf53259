//! The version of Kubernetes that Coracle implements. Generators and test kits read the same file.

use const_format::concatcp;

/// As upstream's tag.
pub const RELEASE: &str = include_str!("kubernetes-version").trim_ascii_end();
/// What follows the tag in a reported version.
pub const BUILD_SUFFIX: &str = "+coracle";
/// What the kubelet and `coracle version` report.
pub const GIT_VERSION: &str = concatcp!(RELEASE, BUILD_SUFFIX);
/// That of [`RELEASE`].
pub const MINOR: u32 = minor_of(RELEASE);
/// Without the patch version.
pub const SERIES: &str = concatcp!("1.", MINOR);
/// The `User-Agent` of the kubelet's probes.
pub const PROBE_AGENT: &str = concatcp!("kube-probe/", SERIES);
/// That of its hooks.
pub const LIFECYCLE_AGENT: &str = concatcp!("kube-lifecycle/", SERIES);

/// The header in which a server reports [`MINOR`] to nodes, with every response. An agent of the previous release takes a response
/// without it for one of Kubernetes 1.35, and turns its newer features off.
pub const SERVED_HEADER: &str = "coracle-kubernetes-minor";

/// Every minor version that Coracle can implement has two digits. Only called at compile time.
const fn minor_of(tag: &str) -> u32 {
    match tag.as_bytes() {
        [b'v', b'1', b'.', tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'.', ..] => {
            (*tens - b'0') as u32 * 10 + (*ones - b'0') as u32
        }
        _ => panic!("a file with a version of Kubernetes must hold a tag such as v1.30.0"),
    }
}
