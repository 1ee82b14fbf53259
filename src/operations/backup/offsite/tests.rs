//! Settings, and transfers against a server on loopback. `tests/stories/offsite.rs` uses a real S3 server.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::convert::Infallible;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use parking_lot::Mutex;
use serde_json::json;

use super::bucket::PART;
use super::credentials::Credentials;
use super::*;

const KEYS: &str = "bucket=b access-key=id secret-key=hunter2";

/// From `NAME=VALUE` words; upper-case names are variables. The credentials file of the machine is never read.
fn options(words: &str) -> Options {
    let pairs = words.split_whitespace().map(|word| word.split_once('=').unwrap());
    let mut options = Options { enabled: Some(true), ..Options::default() };
    options.environment.insert("AWS_SHARED_CREDENTIALS_FILE".into(), "/nonexistent".into());
    for (name, value) in pairs {
        match serde_json::from_value(json!(name)) {
            Ok(key) => options.values.insert(key, value.to_owned()),
            Err(_) => options.environment.insert(name.to_owned(), value.to_owned()),
        };
    }
    options
}

fn fault(words: &str) -> String {
    Target::new(&options(words)).err().expect(words).to_string()
}

#[test]
fn endpoints_are_written_as_for_k3s_or_as_urls() {
    for (words, expected) in [
        ("", "https://b.s3.us-east-1.amazonaws.com"),
        ("endpoint=s3.amazonaws.com region=cn-north-1", "https://b.s3.cn-north-1.amazonaws.com.cn"),
        ("bucket=a.b region=eu-west-1", "https://s3.eu-west-1.amazonaws.com"),
        ("bucket-lookup-type=path", "https://s3.us-east-1.amazonaws.com"),
        ("endpoint=minio.test:9000", "https://minio.test:9000"),
        ("endpoint=minio.test:9000 insecure=true", "http://minio.test:9000"),
        ("endpoint=https://minio.test/ bucket-lookup-type=DNS", "https://b.minio.test"),
        ("endpoint=http://[fd00::1]:9000", "http://[fd00::1]:9000"),
    ] {
        assert_eq!(Target::new(&options(&format!("{KEYS} {words}"))).unwrap().endpoint, expected, "{words}");
    }
    assert_eq!(Target::new(&options(&format!("{KEYS} folder=/a//b/./c"))).unwrap().folder, "a/b/c/");
}

#[test]
fn invalid_settings_are_named_without_their_secrets() {
    for (words, part) in [
        ("endpoint=minio.test/bucket", "--snapshot-s3-endpoint \"minio.test/bucket\": expected HOST"),
        ("endpoint=https://id:hunter2@minio.test", "--snapshot-s3-endpoint: expected HOST"),
        ("endpoint=192.0.2.1 bucket-lookup-type=dns", "must be a host name"),
        ("bucket=s3://b", "only the name of the bucket"),
        ("folder=a/../b", "without \"..\""),
        ("skip-ssl-verify=true", "set snapshot-s3-endpoint-ca"),
        ("endpoint-ca=/dev/null", "CA certificates in PEM"),
        ("proxy=ftp://u:hunter2@p", "--snapshot-s3-proxy: expected"),
        ("bucket=a.b bucket-lookup-type=dns", "a dot in its name"),
        ("sse=kms", "expected AES256"),
        ("sse=AES256 sse-kms-key-id=k", "requires aws:kms"),
        ("storage-class=GLACIER", "use GLACIER_IR"),
        ("timeout=0s", "expected a duration"),
        ("retention=-1", "0 keeps all"),
        ("session-token=hunter2\u{7}", "printable ASCII"),
        ("instance-role=true", "contradicts"),
    ] {
        let text = fault(&format!("{KEYS} {words}"));
        assert!(text.contains(part) && !text.contains("hunter2"), "{words}: {text}");
    }
}

#[test]
fn credentials_come_from_settings_variables_or_the_file_and_never_unrequested_from_the_instance() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials");
    let profiles = "[default]\naws_access_key_id = f\naws_secret_access_key = s\n\n[other]\r\naws_access_key_id=o\n\
                    aws_secret_access_key=s\naws_session_token=ot=\n";
    std::fs::write(&file, profiles).unwrap();
    let variables = "AWS_ACCESS_KEY_ID=e AWS_SECRET_ACCESS_KEY=s AWS_SESSION_TOKEN=et";
    for (words, expected) in [
        (format!("{KEYS} {variables}"), ("id", None)),
        (variables.to_owned(), ("e", Some("et"))),
        (String::new(), ("f", None)),
        ("AWS_PROFILE=other".to_owned(), ("o", Some("ot="))),
    ] {
        let options = options(&format!("bucket=b AWS_SHARED_CREDENTIALS_FILE={} {words}", file.display()));
        let Credentials::Static { access_key, session_token, .. } = Target::new(&options).unwrap().credentials else {
            panic!("{words}")
        };
        assert_eq!((access_key.as_str(), session_token.as_deref()), expected);
    }
    assert!(fault("bucket=b").contains("no credentials found"));
    assert!(fault("bucket=b access-key=id").contains("--snapshot-s3-secret-key: required"));
}

#[test]
fn a_secret_has_the_keys_of_k3s_and_cannot_name_a_file() {
    let from = |field: &str, text: &str| {
        let data = json!({"etcd-s3-bucket": STANDARD.encode("b\n"), field: STANDARD.encode(text), "note": "eA=="});
        Options::from_secret("s3", |plural, name| {
            Ok(match (plural, name) {
                ("secrets", "s3") => Some(json!({"data": data})),
                ("configmaps", "ca") => Some(json!({"data": {"a": "one"}, "binaryData": {"b": "dHdv"}})),
                _ => None,
            })
        })
    };
    assert_eq!(from("snapshot-s3-folder", "f").unwrap().values, options("bucket=b folder=f").values);
    assert_eq!(from("etcd-s3-endpoint-ca-name", "ca").unwrap().get(Key::EndpointCa), Some("b25l dHdv"));
    assert_eq!(from("etcd-s3-endpoint-ca", "/a").unwrap().get(Key::EndpointCa), Some("L2E="));
    assert!(from("etcd-s3-endpoint-ca-name", "x").unwrap_err().to_string().contains("no such ConfigMap"));
    assert!(from("etcd-s3-foldre", "f").unwrap_err().to_string().contains("unknown key \"etcd-s3-foldre\""));
    // Without its endpoint, the credentials in the environment would go to the default one.
    let stopped = Offsite::without_server(options("config-secret=s3"), options(KEYS), PathBuf::new());
    assert!(stopped.options().unwrap_err().to_string().contains("only a running server"));
}

#[test]
fn files_of_other_kinds_are_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let bolt = [&[0; 16][..], &0xED0C_DAED_u32.to_le_bytes()].concat();
    for (content, part) in [
        (&b""[..], "an empty file"),
        (b"\x1f\x8b\x08", "gzip"),
        (b"PK\x03\x04", "compressed snapshot of k3s"),
        (&bolt, "an etcd snapshot"),
        (b"SQLite format 3\0", "SQLite"),
        (b"<?xml", "error page"),
        (b"root:x:0", "unknown type"),
    ] {
        std::fs::write(file.path(), content).unwrap();
        let text = source::is_sealed(file.path()).unwrap_err().to_string();
        assert!(text.contains(part), "{text}");
    }
}

/// Each request as `METHOD TARGET BODY-LENGTH`, with its headers.
type Log = Arc<Mutex<Vec<(String, hyper::HeaderMap)>>>;

/// Serves on loopback; `respond` gets the line of the log and its number.
async fn serve(respond: fn(&str, usize) -> (u16, &'static str)) -> (std::net::SocketAddr, Log) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, log) = (listener.local_addr().unwrap(), Log::default());
    let shared = log.clone();
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let log = shared.clone();
        async move {
            let (parts, body) = request.into_parts();
            let line = format!("{} {} {}", parts.method, parts.uri, body.collect().await.unwrap().to_bytes().len());
            let mut log = log.lock();
            let (status, body) = respond(&line, log.len());
            log.push((line, parts.headers));
            let response = Response::builder().status(status).header("etag", "\"1\"");
            let response = response.header("date", "Sat, 03 Feb 2001 04:05:06 GMT");
            Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body))).unwrap())
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let io = hyper_util::rt::TokioIo::new(stream);
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(io, service.clone()));
        }
    });
    (address, log)
}

fn open(words: &str) -> Bucket {
    Bucket::open(Target::new(&options(words)).unwrap(), Path::new("/dev/null")).unwrap()
}

async fn upload(words: &str, size: u64) -> Result<u64, String> {
    open(words).upload("x", Box::new(std::io::repeat(7).take(size))).await.map_err(|error| error.to_string())
}

fn lines(log: &Log) -> Vec<String> {
    log.lock().iter().map(|(line, _)| line.clone()).collect()
}

#[tokio::test]
async fn a_part_is_retried_and_a_failed_upload_is_aborted() {
    let (address, log) = serve(|_, number| match number {
        0 => (200, "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>"),
        1 => (503, ""),
        3 => (403, "<Error><Code>Denied</Code><Message>No.</Message><CanonicalRequest>hunter2</CanonicalRequest>"),
        _ => (200, ""),
    })
    .await;
    let error = upload(&format!("{KEYS} endpoint=http://{address} folder=f"), PART + 1).await.unwrap_err();
    assert!(error.starts_with("upload s3://b/f/x") && error.ends_with("403 Forbidden: Denied: No."), "{error}");
    let first = format!("PUT /b/f/x?partNumber=1&uploadId=u {PART}");
    let expected = [&first, &first, "PUT /b/f/x?partNumber=2&uploadId=u 1", "DELETE /b/f/x?uploadId=u 0"];
    assert_eq!(lines(&log)[1..], expected);
}

#[tokio::test]
async fn the_services_time_and_region_are_adopted() {
    let (address, log) = serve(|_, number| match number {
        0 => (403, "<Error><Code>RequestTimeTooSkewed</Code></Error>"),
        1 => (400, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>"),
        2 => (400, "<Error><Code>RequestTimeout</Code></Error>"),
        3 => (503, "<Error><Code>SlowDown</Code></Error>"),
        _ => (200, ""),
    })
    .await;
    assert_eq!(upload(&format!("{KEYS} endpoint=http://{address}"), 0).await, Ok(0));
    let headers = log.lock()[4].1.clone();
    assert!(headers["authorization"].to_str().unwrap().contains("id/20010203/eu-west-1/s3/"), "{headers:?}");
    assert_eq!(headers["content-md5"], "1B2M2Y8AsgTpgAmY7PhCfg==");
}

#[tokio::test]
async fn parts_have_checksums_but_no_object_options_and_an_error_with_status_200_fails() {
    let (address, log) = serve(|_, number| match number {
        0 => (200, "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>"),
        2 => (200, " <Error><Code>InternalError</Code></Error>"),
        3 => (200, " <Error><Code>InvalidPart</Code></Error>"),
        _ => (200, ""),
    })
    .await;
    let words = format!("{KEYS} endpoint=http://{address} sse-kms-key-id=k storage-class=STANDARD_IA");
    assert!(upload(&words, PART).await.unwrap_err().ends_with("InvalidPart"));
    let having = |name: &str| log.lock().iter().map(|(_, headers)| headers.contains_key(name)).collect::<Vec<_>>();
    assert_eq!(having("content-md5"), [false, true, false, false, false]);
    for name in ["x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id", "x-amz-storage-class"] {
        assert_eq!(having(name), [true, false, false, false, false], "{name}");
    }
}

#[tokio::test]
async fn a_listing_skips_odd_keys_follows_pages_and_is_never_silently_incomplete() {
    let (address, log) = serve(|_, number| match number {
        0 => (
            200,
            "<ListBucketResult><NextContinuationToken>a+b=</NextContinuationToken><Contents><Key>Icon&#13;</Key>\
            </Contents><CommonPrefixes><Prefix>a//</Prefix></CommonPrefixes></ListBucketResult>",
        ),
        1 => (
            200,
            "<ListBucketResult><Contents><Key>s-n-1.aaaaaaaa-00000001.sealed</Key><Size>1</Size>\
            <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>",
        ),
        2 => (200, "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"),
        3 => (200, "<html>Sign in</html>"),
        4 => (301, "<Error><Code>PermanentRedirect</Code><Endpoint>other.invalid</Endpoint></Error>"),
        _ => (403, "<Error><Code>InvalidObjectState</Code></Error>"),
    })
    .await;
    let bucket = open(&format!("{KEYS} endpoint=http://{address}"));
    assert_eq!(bucket.list("").await.unwrap().len(), 1);
    assert!(lines(&log)[1].contains("continuation-token=a%2Bb%3D"));
    for part in ["not a complete", "not a complete", "other.invalid (a redirect"] {
        let error = bucket.list("").await.unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
    assert!(bucket.read("x").await.unwrap_err().to_string().contains("restore-object"));
}

#[tokio::test]
async fn the_configured_proxy_gets_the_request_and_its_credentials() {
    let (address, log) = serve(|_, _| (200, "")).await;
    assert_eq!(upload(&format!("{KEYS} endpoint=http://s3.invalid proxy=http://u:p@{address}"), 3).await, Ok(3));
    assert_eq!(lines(&log), ["PUT http://s3.invalid/b/x 3"]);
    assert_eq!(log.lock()[0].1["proxy-authorization"], "Basic dTpw");
}

#[tokio::test]
async fn an_instance_role_signs_when_it_is_configured() {
    let (address, log) = serve(|line, _| match line {
        _ if line.contains("security-credentials/role") => {
            (200, r#"{"AccessKeyId": "a", "SecretAccessKey": "s", "Token": "t", "Expiration": "2200-01-01T00:00:00Z"}"#)
        }
        _ => (200, "role"),
    })
    .await;
    let words = format!("bucket=b endpoint=http://{address} AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{address}");
    assert!(upload(&format!("{words} instance-role=true"), 3).await.is_ok());
    assert_eq!(log.lock().last().unwrap().1["x-amz-security-token"], "t");
}

#[tokio::test]
async fn a_server_that_never_responds_times_out() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let words = format!("{KEYS} endpoint=http://{} timeout=50ms", listener.local_addr().unwrap());
    assert!(upload(&words, 3).await.unwrap_err().ends_with("raise snapshot-s3-timeout"));
}
