//! The files of the page. They are read-only data of the binary, so they take no memory until a browser requests them.

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_http::server::respond as response;
use http::{Response, StatusCode};

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("web/", $name)))),*] };
}

const PAGE: &str = include_str!("web/index.html");
const FILES: &[(&str, &str)] = files! {
    "base.css" "icon.svg" "lib/access.js" "lib/api.js" "lib/calls.js" "lib/changes.js" "lib/diagnosis.js" "lib/dom.js"
    "lib/format.js" "lib/graph.js" "lib/health.js" "lib/history.js" "lib/kinds.js" "lib/labels.js" "lib/live.js"
    "lib/log.js" "lib/metrics.js" "lib/patches.js" "lib/placement.js" "lib/router.js"
    "lib/search.js" "lib/secrets.js" "lib/selection.js" "lib/streams.js" "main.js" "parts/actions.js" "parts/bulk.js" "parts/chart.js"
    "parts/containers.js" "parts/dialog.js" "parts/drain.js" "parts/events.js" "parts/excerpts.js" "parts/findings.js"
    "parts/grid.js" "parts/nodes.js" "parts/picture.js" "parts/related.js" "parts/review.js" "parts/rollback.js"
    "parts/rules.js" "parts/search.js" "parts/states.js" "parts/terminal.js" "views.css" "views/applications.js"
    "views/apply.js" "views/data.js" "views/deleted.js"
    "views/details.js" "views/edit.js" "views/frame.js" "views/history.js" "views/kinds.js"
    "views/list.js" "views/logs.js" "views/object.js" "views/overview.js" "views/shell.js" "views/sign_in.js"
    "views/usage.js" "views/yaml.js"
};

/// A file below `/assets/`; every other path is a view of the one page.
pub(crate) fn respond(path: &str) -> Result<Response<Body>, Status> {
    let (name, content) = match path.strip_prefix("/assets/") {
        Some(wanted) => *FILES.iter().find(|(name, _)| *name == wanted).ok_or_else(Status::no_such_resource)?,
        None => ("index.html", PAGE),
    };
    let media_type = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    Ok(response(StatusCode::OK, media_type, Bytes::from_static(content.as_bytes()).into()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::Path;

    use super::*;

    fn served_files(folder: &Path, prefix: &str) -> Vec<String> {
        let entries = std::fs::read_dir(folder).unwrap().map(Result::unwrap);
        let names = entries.flat_map(|entry| {
            let name = format!("{prefix}{}", entry.file_name().display());
            if entry.path().is_dir() { served_files(&entry.path(), &format!("{name}/")) } else { vec![name] }
        });
        names.filter(|name| [".js", ".css", ".svg"].iter().any(|end| name.ends_with(end))).collect()
    }

    #[test]
    fn every_file_of_the_page_is_served() {
        let mut found = served_files(Path::new("web"), "");
        found.sort();
        assert_eq!(FILES.iter().map(|(name, _)| *name).collect::<Vec<_>>(), found);
    }

    #[test]
    fn the_page_packs_into_200_kib() {
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        for content in FILES.iter().map(|(_, content)| *content).chain([PAGE]) {
            packed.write_all(content.as_bytes()).unwrap();
        }
        let size = packed.finish().unwrap().len();
        assert!(size <= 200 << 10, "{size}");
    }
}
