//! `/logs/`: the files in the machine's `/var/log`, and with `?query=` the journal of its services (KEP-2258).
//!
//! Pods that collect logs may write there, so no link is followed out of the folder, and only regular files are opened.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | files and folders |
//! | `query` | the parameters and their validation (pure) |
//! | `services` | the logs of services, from `journalctl` or from files |

mod query;
mod services;

use std::fs::{self, File};
use std::io;
use std::path::Path;

use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::percent;
use coracle_common::query::Query;
use coracle_volumes::subpath;
use futures::TryStreamExt;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt, Take};
use tokio_util::io::ReaderStream;

use self::query::LogQuery;
use super::{Body, Refusal, answer};
use crate::LogOptions;

/// The folder that is served.
pub const ROOT: &str = "/var/log";
const TEXT: &str = "text/plain; charset=utf-8";
/// Bytes that are read at once.
const CHUNK: usize = 32 << 10;
/// Entries of a folder that are listed.
const MAX_ENTRIES: usize = 10_000;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'/');

enum Entry {
    /// As long as it was when it was opened.
    File(Take<tokio::fs::File>),
    /// Names, those of folders with a slash.
    Folder(Vec<String>),
}

/// Responds to a request for `path`, which is what follows `/logs`, from the folder `root`.
///
/// # Errors
/// The endpoint is disabled, the query is invalid, or there is no such file.
pub async fn respond(
    root: &Path,
    options: &LogOptions,
    method: &Method,
    path: &str,
    query: &Query,
) -> Result<Response<Body>, Refusal> {
    if !options.serves_system_logs {
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "logs endpoint is disabled.".to_owned()));
    }
    if method != Method::GET {
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed".to_owned()));
    }
    let asked = if options.serves_system_log_queries { LogQuery::parse(query)? } else { None };
    let Some(asked) = asked else { return browse(root, path).await };
    if !matches!(path, "" | "/") {
        return Err(Refusal(StatusCode::NOT_ACCEPTABLE, "path not allowed in query mode".to_owned()));
    }
    asked.validate()?;
    let Some(file) = asked.files.first() else { return Ok(stream(TEXT, services::read(root.to_owned(), asked))) };
    let entry = open(root, file).await.map_err(|error| {
        let error = FieldError::invalid("query", asked.files.clone(), error.to_string());
        Refusal(StatusCode::NOT_ACCEPTABLE, error.to_string())
    })?;
    Ok(show(entry, file))
}

async fn browse(root: &Path, path: &str) -> Result<Response<Body>, Refusal> {
    let name = percent::decode(path).ok_or_else(|| Refusal::bad_request("invalid URL path"))?;
    let entry = open(root, &name).await.map_err(|_| Refusal::not_found("404 page not found"))?;
    if matches!(entry, Entry::File(_)) || path.ends_with('/') {
        return Ok(show(entry, &name));
    }
    // The links of a listing are relative.
    let last = path.rsplit_once('/').map_or("logs", |(_, last)| last);
    let mut response = answer(StatusCode::MOVED_PERMANENTLY, TEXT, "");
    response
        .headers_mut()
        .extend(HeaderValue::from_bytes(format!("./{last}/").as_bytes()).map(|to| (header::LOCATION, to)));
    Ok(response)
}

async fn open(root: &Path, path: &str) -> io::Result<Entry> {
    let (root, path) = (root.to_owned(), Path::new(".").join(path.trim_start_matches('/')));
    let read = move || -> io::Result<Entry> {
        let (_found, name) = subpath::find(&root, &path)?;
        let metadata = fs::metadata(&name)?;
        if metadata.is_file() {
            return Ok(Entry::File(tokio::fs::File::from_std(File::open(&name)?).take(metadata.len())));
        }
        let mut names = Vec::new();
        for entry in fs::read_dir(&name)?.flatten().take(MAX_ENTRIES) {
            let slash = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
            names.push(format!("{}{slash}", entry.file_name().to_string_lossy()));
        }
        names.order_by(|a, b| a.cmp(b));
        Ok(Entry::Folder(names))
    };
    coracle_tasks::spawn_blocking(read).await?
}

fn show(entry: Entry, name: &str) -> Response<Body> {
    let names = match entry {
        Entry::File(file) => return stream(if name.ends_with(".gz") { "application/gzip" } else { TEXT }, file),
        Entry::Folder(names) => names,
    };
    let mut page = "<!doctype html>\n<meta name=\"viewport\" content=\"width=device-width\">\n<pre>\n".to_owned();
    for name in names {
        let text = name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        page.push_str(&format!("<a href=\"{}\">{text}</a>\n", utf8_percent_encode(&name, ESCAPED)));
    }
    page.push_str("</pre>\n");
    answer(StatusCode::OK, "text/html; charset=utf-8", page)
}

fn stream(kind: &'static str, content: impl AsyncRead + Send + Sync + 'static) -> Response<Body> {
    let frames = ReaderStream::with_capacity(content, CHUNK).map_ok(Frame::data);
    let mut response = Response::new(BodyExt::boxed(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A folder `log` beside a file that must stay private.
    fn machine() -> tempfile::TempDir {
        let machine = tempfile::tempdir().unwrap();
        let root = machine.path().join("log");
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(root.join("pods/<a> b.log"), "inside").unwrap();
        fs::write(root.join("no-such-unit.log"), "from a file").unwrap();
        fs::write(machine.path().join("private"), "outside").unwrap();
        symlink(root.join("pods/<a> b.log"), root.join("link")).unwrap();
        symlink(machine.path().join("private"), root.join("escape")).unwrap();
        nix::unistd::mkfifo(&root.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        machine
    }

    async fn get(machine: &tempfile::TempDir, options: &LogOptions, target: &str) -> (u16, String) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        match respond(&machine.path().join("log"), options, &Method::GET, path, &Query::parse(query)).await {
            Err(Refusal(status, text)) => (status.as_u16(), text),
            Ok(response) => {
                let status = response.status().as_u16();
                let body = response.into_body().collect().await.unwrap().to_bytes();
                (status, String::from_utf8(body.to_vec()).unwrap())
            }
        }
    }

    #[tokio::test]
    async fn files_and_folders_are_served_but_nothing_outside() {
        let (machine, options) = (machine(), LogOptions::default());
        for target in ["/pods/%3Ca%3E%20b.log", "/link", "/link?query=ignored"] {
            assert_eq!(get(&machine, &options, target).await, (200, "inside".to_owned()), "{target}");
        }
        let (_, page) = get(&machine, &options, "/pods/").await;
        assert!(page.contains("<a href=\"%3Ca%3E%20b.log\">&lt;a&gt; b.log</a>"), "{page}");
        assert_eq!(get(&machine, &options, "/pods").await.0, 301);
        for target in ["/escape", "/../private", "/%2e%2e/private", "/pipe", "/absent"] {
            assert_eq!(get(&machine, &options, target).await.0, 404, "{target}");
        }
        let disabled = LogOptions { serves_system_logs: false, ..options };
        assert_eq!(get(&machine, &disabled, "/link").await.0, 405);
    }

    #[tokio::test]
    async fn a_query_names_a_file_or_services() {
        let (machine, options) = (machine(), LogOptions { serves_system_log_queries: true, ..LogOptions::default() });
        for (target, status, text) in [
            ("/?query=/link", 200, "inside"),
            ("/?query=no-such-unit", 200, "from a file"),
            ("/?query=escape", 200, "error getting log for escape"),
            ("/?query=no-such-file", 200, "log not found for no-such-file"),
            ("/?query=no-such-unit&tailLines=3", 200, "options present and query resolved to log files"),
            ("/?query=/escape", 406, "query: Invalid value"),
            ("/link?query=a", 406, "path not allowed in query mode"),
            ("/?query=", 400, "may not be empty"),
        ] {
            let response = get(&machine, &options, target).await;
            assert!(response.0 == status && response.1.contains(text), "{target}: {response:?}");
        }
    }

    #[tokio::test]
    async fn the_listing_of_a_large_folder_is_cut() {
        let machine = machine();
        for number in 0..=MAX_ENTRIES {
            fs::hard_link(machine.path().join("private"), machine.path().join(format!("log/{number}"))).unwrap();
        }
        assert_eq!(get(&machine, &LogOptions::default(), "/").await.1.matches("<a ").count(), MAX_ENTRIES);
    }
}
