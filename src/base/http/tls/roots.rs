//! CA certificates: in PEM bundles, and the machine's own in the places where Go looks for them.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use coracle_apimachinery::pem;
use rustls::pki_types::CertificateDer;

/// The bundle that is tried first.
pub const SYSTEM_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Bundles of the distributions. Only the first that exists is read.
const FILES: [&str; 6] = [
    SYSTEM_BUNDLE,
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Every file in these is read in addition.
const FOLDERS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// The certificates in a PEM text, in order. Other blocks, damaged ones and text between them are skipped.
pub fn certificates(bundle: &[u8]) -> Vec<CertificateDer<'static>> {
    let text = coracle_schema::text::decode_lossy(bundle);
    let blocks = pem::blocks(&text).filter(|block| block.label == pem::CERTIFICATE);
    let decoded = blocks.map(|block| CertificateDer::from(block.der));
    decoded.filter(|der| x509_parser::parse_x509_certificate(der).is_ok()).collect()
}

/// Where the machine's CA certificates are.
#[derive(Debug)]
pub(super) struct SystemStore {
    files: Vec<PathBuf>,
    folders: Vec<PathBuf>,
}

impl SystemStore {
    /// `SSL_CERT_FILE` replaces the bundles and `SSL_CERT_DIR` the folders, independently of each other.
    pub(super) fn new(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let set = |name| variable(name).filter(|value| !value.is_empty());
        let defaults = |paths: &[&str]| paths.iter().map(PathBuf::from).collect();
        Self {
            files: set("SSL_CERT_FILE").map_or_else(|| defaults(&FILES), |file| vec![file.into()]),
            folders: set("SSL_CERT_DIR")
                .map_or_else(|| defaults(&FOLDERS), |list| std::env::split_paths(&list).collect()),
        }
    }

    /// Each certificate once.
    pub(super) fn read(&self) -> Vec<CertificateDer<'static>> {
        let bundle = self.files.iter().find_map(|file| fs::read(file).ok());
        let entries = self.folders.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
        let files = entries.map(|entry| entry.path()).filter(|path| !is_alias(path) && path.is_file());
        let texts = bundle.into_iter().chain(files.filter_map(|path| fs::read(path).ok()));
        let mut roots: Vec<_> = texts.flat_map(|pem| certificates(&pem)).collect();
        roots.sort_unstable_by(|one, other| one.as_ref().cmp(other.as_ref()));
        roots.dedup();
        roots
    }
}

/// The machine's CA certificates.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    SystemStore::new(|name| std::env::var_os(name)).read()
}

/// A link to another file of the same folder, as `c_rehash` makes them.
fn is_alias(path: &Path) -> bool {
    fs::read_link(path).is_ok_and(|target| target.components().count() == 1)
}
