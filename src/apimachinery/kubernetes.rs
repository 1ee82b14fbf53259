//! The version of Kubernetes that Coracle implements. Generators and test kits read the same file.

use const_format::concatcp;

/// As upstream's tag.
pub const RELEASE: &str = include_str!("kubernetes-version").trim_ascii_end();
/// What the API server and the kubelet report.
pub const GIT_VERSION: &str = concatcp!(RELEASE, "+coracle");
/// Every minor version that Coracle can implement has two digits.
pub const MINOR: u32 = match RELEASE.as_bytes() {
    [b'v', b'1', b'.', tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'.', ..] => {
        (*tens - b'0') as u32 * 10 + (*ones - b'0') as u32
    }
    _ => panic!("the file kubernetes-version must hold a tag such as v1.30.0"),
};
/// Without the patch version.
pub const SERIES: &str = concatcp!("1.", MINOR);
/// The `User-Agent` of the kubelet's probes.
pub const PROBE_AGENT: &str = concatcp!("kube-probe/", SERIES);
/// That of its hooks.
pub const LIFECYCLE_AGENT: &str = concatcp!("kube-lifecycle/", SERIES);
