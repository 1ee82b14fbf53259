//! The checked S3 settings. Nothing here sends a request.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::duration::parse_unsigned;
use coracle_http::proxy::Proxies;
use coracle_http::tls::{self, Trust};
use coracle_schema::text::parse_bool;
use http::{HeaderMap, HeaderValue};
use url::Url;

use super::credentials::{self, Credentials};
use super::options::{Key, Options};

const AMAZON: &str = "s3.amazonaws.com";
const DEFAULT_REGION: &str = "us-east-1";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// Providers that prefer or require the bucket in the host name.
const VIRTUAL_HOSTED: [&str; 4] = [".amazonaws.com", ".amazonaws.com.cn", ".googleapis.com", ".aliyuncs.com"];

/// Where copies go, and how.
pub struct Target {
    /// Without a path; with the bucket in its host name if `is_virtual_hosted`.
    pub(super) endpoint: String,
    pub(super) is_virtual_hosted: bool,
    pub(super) bucket: String,
    /// Empty, or ends in a slash.
    pub(super) folder: String,
    pub(super) region: String,
    pub(super) credentials: Credentials,
    /// Encryption and storage class of new objects.
    pub(super) object_headers: HeaderMap,
    pub(super) trust: Trust,
    pub(super) proxies: Proxies,
    /// For each request.
    pub(super) timeout: Duration,
    /// Copies to keep, if it differs from the number of local snapshots; `usize::MAX` keeps all.
    pub(super) retention: Option<usize>,
}

/// Collects the faults of all settings.
struct Checker<'a> {
    options: &'a Options,
    faults: Vec<String>,
}

impl Checker<'_> {
    /// The parsed value; `None` if it is absent or invalid.
    fn parse<T>(&mut self, key: Key, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let text = self.options.get(key)?;
        let name = serde_json::to_value(key).unwrap_or_default();
        // A URL may contain a password, and an inline certificate is long.
        let is_shown = key != Key::Proxy && !text.contains('@') && text.len() <= 200;
        let value = if is_shown { format!(" {text:?}") } else { String::new() };
        let fault = |problem| format!("--snapshot-s3-{}{value}: {problem}", name.as_str().unwrap_or_default());
        parse(text).map_err(|problem| self.faults.push(fault(problem))).ok()
    }

    fn object_headers(&mut self) -> HeaderMap {
        let key = self.parse(Key::SseKmsKeyId, header_value);
        let encryption = self.parse(Key::Sse, |text| match text {
            "AES256" if key.is_some() => Err("snapshot-s3-sse-kms-key-id requires aws:kms or aws:kms:dsse".to_owned()),
            "AES256" | "aws:kms" | "aws:kms:dsse" => header_value(text),
            _ => Err("expected AES256, aws:kms or aws:kms:dsse".to_owned()),
        });
        let encryption = encryption.or_else(|| key.is_some().then(|| HeaderValue::from_static("aws:kms")));
        let class = self.parse(Key::StorageClass, |text| match text {
            "GLACIER" | "DEEP_ARCHIVE" => Err("a restore could not read the copies; use GLACIER_IR".to_owned()),
            _ => header_value(text),
        });
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("x-amz-server-side-encryption", encryption),
            ("x-amz-server-side-encryption-aws-kms-key-id", key),
            ("x-amz-storage-class", class),
        ] {
            if let Some(value) = value {
                headers.insert(name, value);
            }
        }
        headers
    }

    fn switch(&mut self, key: Key) -> bool {
        self.parse(key, |text| parse_bool(text).ok_or_else(|| "expected true or false".to_owned())).unwrap_or(false)
    }
}

impl Target {
    /// Checks the settings and reads the files that they name.
    ///
    /// # Errors
    /// Every invalid setting, one a line.
    pub fn new(options: &Options) -> anyhow::Result<Target> {
        let mut checker = Checker { options, faults: Vec::new() };
        if checker.switch(Key::SkipSslVerify) {
            let fault = "--snapshot-s3-skip-ssl-verify: not supported, certificates are always verified; remove it \
                         and set snapshot-s3-endpoint-ca to the endpoint's CA or its self-signed certificate";
            checker.faults.push(fault.to_owned());
        }
        if options.get(Key::Bucket).is_none() {
            checker.faults.push("--snapshot-s3-bucket: the name of an existing bucket is required".to_owned());
        }
        let bucket = checker.parse(Key::Bucket, bucket).unwrap_or_default();
        let folder = checker.parse(Key::Folder, folder).unwrap_or_default();
        let region = checker.parse(Key::Region, region).unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let scheme = if checker.switch(Key::Insecure) { "http" } else { "https" };
        let given = checker.parse(Key::Endpoint, |text| endpoint(text, scheme));
        let (scheme, mut authority) = given.unwrap_or_else(|| (scheme.to_owned(), AMAZON.to_owned()));
        if authority == AMAZON {
            authority = format!("s3.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" });
        }
        let is_virtual_hosted = checker.parse(Key::BucketLookupType, |text| lookup(text, &bucket, &scheme, &authority));
        // A wildcard certificate does not cover a bucket with a dot in its name.
        let is_virtual_hosted = is_virtual_hosted.flatten().unwrap_or_else(|| {
            let is_label = bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
            is_label && VIRTUAL_HOSTED.iter().any(|domain| authority.ends_with(domain))
        });
        let endpoint = match is_virtual_hosted {
            true => format!("{scheme}://{bucket}.{authority}"),
            false => format!("{scheme}://{authority}"),
        };
        let trust = Trust::SystemAnd(checker.parse(Key::EndpointCa, roots).unwrap_or_default());
        let proxies = checker.parse(Key::Proxy, proxy).unwrap_or_else(Proxies::from_environment);
        let timeout = checker.parse(Key::Timeout, |text| {
            let timeout = parse_unsigned(text).filter(|timeout| !timeout.is_zero());
            timeout.ok_or_else(|| "expected a duration such as \"30s\" or \"5m\"".to_owned())
        });
        let retention = checker.parse(Key::Retention, |text| match text.parse::<usize>() {
            Ok(0) => Ok(usize::MAX),
            parsed => parsed.map_err(|_| "expected a whole number; 0 keeps all".to_owned()),
        });
        let object_headers = checker.object_headers();
        let uses_instance_role = checker.switch(Key::InstanceRole);
        let credentials = credentials::find(options, uses_instance_role).map_err(|fault| checker.faults.push(fault));
        let (Ok(credentials), true) = (credentials, checker.faults.is_empty()) else {
            bail!("invalid S3 settings:\n  {}", checker.faults.join("\n  "));
        };
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        Ok(Target {
            endpoint,
            is_virtual_hosted,
            bucket,
            folder,
            region,
            credentials,
            object_headers,
            trust,
            proxies,
            timeout,
            retention,
        })
    }
}

fn is_plain(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= 255
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
}

pub(super) fn bucket(text: &str) -> Result<String, String> {
    let expected = "expected only the name of the bucket, such as \"backups\"; a path belongs in snapshot-s3-folder";
    if is_plain(text) { Ok(text.to_owned()) } else { Err(expected.to_owned()) }
}

fn header_value(text: &str) -> Result<HeaderValue, String> {
    let value = HeaderValue::from_str(text).ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_graphic()));
    value.ok_or_else(|| "expected printable ASCII characters without spaces".to_owned())
}

pub(super) fn region(text: &str) -> Result<String, String> {
    if is_plain(text) { Ok(text.to_owned()) } else { Err("expected a region such as \"eu-central-1\"".to_owned()) }
}

pub(super) fn folder(text: &str) -> Result<String, String> {
    let segments = text.split('/').filter(|segment| !matches!(*segment, "" | "."));
    if text.len() > 512 || text.contains(char::is_control) || segments.clone().any(|segment| segment == "..") {
        return Err("expected a path of at most 512 bytes without \"..\", such as \"clusters/one\"".to_owned());
    }
    Ok(segments.flat_map(|segment| [segment, "/"]).collect())
}

/// The scheme, and the host with its port.
fn endpoint(text: &str, default_scheme: &str) -> Result<(String, String), String> {
    let full = if text.contains("://") { text.to_owned() } else { format!("{default_scheme}://{text}") };
    let is_host = |host: &str| is_plain(host) || host.starts_with('[');
    let url = Url::parse(&full).ok().filter(|url| {
        matches!(url.scheme(), "http" | "https")
            && url.host_str().is_some_and(is_host)
            && !text.contains('@')
            && &url[url::Position::BeforePath..] == "/"
    });
    let url = url.ok_or("expected HOST[:PORT] or https://HOST[:PORT], without the bucket")?;
    Ok((url.scheme().to_owned(), url[url::Position::BeforeHost..url::Position::AfterPort].to_owned()))
}

/// Whether the bucket is part of the host name; `None` leaves it to the endpoint.
fn lookup(text: &str, bucket: &str, scheme: &str, authority: &str) -> Result<Option<bool>, String> {
    match text.to_ascii_lowercase().as_str() {
        "auto" => Ok(None),
        "path" => Ok(Some(false)),
        "dns" if bucket.contains('.') && authority.contains(".amazonaws.com") && scheme == "https" => {
            Err("Amazon's certificate does not cover a bucket with a dot in its name; use \"path\"".to_owned())
        }
        "dns" if Url::parse(&format!("https://{bucket}.{authority}")).is_ok() => Ok(Some(true)),
        "dns" => Err("the endpoint must be a host name for it; use \"path\"".to_owned()),
        _ => Err("expected auto, dns or path".to_owned()),
    }
}

/// PEM in base64, with spaces between several bundles as in k3s; else PEM itself, or the path of a file.
fn roots(text: &str) -> Result<Vec<rustls_pki_types::CertificateDer<'static>>, String> {
    let decoded = text.split_whitespace().filter_map(|part| STANDARD.decode(part).ok());
    let mut roots: Vec<_> = decoded.flat_map(|pem| tls::certificates(&pem)).collect();
    roots.extend(tls::certificates(text.as_bytes()));
    if roots.is_empty() {
        let expected = "expected a file with CA certificates in PEM, or PEM in base64";
        let pem = coracle_schema::text::read_bytes(Path::new(text));
        roots = tls::certificates(&pem.map_err(|error| format!("{}; {expected}", error.without_file()))?);
        if roots.is_empty() {
            return Err(expected.to_owned());
        }
    }
    Ok(roots)
}

fn proxy(text: &str) -> Result<Proxies, String> {
    if text == "none" {
        return Ok(Proxies::default());
    }
    Proxies::fixed(text).ok_or_else(|| "expected [http|https|socks5]://[USER:PASSWORD@]HOST[:PORT], or none".to_owned())
}
