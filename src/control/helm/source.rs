//! Where a chart comes from.

use crate::Refusal;
use crate::chart::Chart;

/// k3s replaces this with the address of its API server.
const API: &str = "%{KUBERNETES_API}%";
/// What k3s means by `stable/NAME`.
const STABLE: &str = "https://charts.helm.sh/stable";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// `spec.chartContent`.
    Content,
    /// A path below the server's static directory. The controller reads the file, so the API server serves nothing anonymously.
    Static(String),
    Repository {
        url: String,
        chart: String,
    },
    Oci(String),
    /// The URL of an archive, or a path in the Job's image.
    Direct(String),
}

impl Source {
    /// The name of a chart whose version helm chooses. An OCI reference with a tag or a digest leaves no choice.
    pub fn versioned_name(&self) -> Option<&str> {
        match self {
            Source::Repository { chart, .. } => Some(chart),
            Source::Oci(reference) => reference.rsplit('/').next().filter(|name| !name.contains([':', '@'])),
            Source::Content | Source::Static(_) | Source::Direct(_) => None,
        }
    }

    pub fn of(chart: &Chart) -> Result<Source, Refusal> {
        let (name, repo) = (chart.text("chart"), chart.text("repo"));
        let is_http = |url: &str| url.starts_with("https://") || url.starts_with("http://");
        let invalid = |field: &str, expected: &str| {
            Err(Refusal::invalid(format!("spec.{field} {:?}: expected {expected}", chart.text(field))))
        };
        if !chart.text("chartContent").is_empty() {
            return Ok(Source::Content);
        }
        if let Some((_, path)) = name.split_once(API) {
            let is_below = |path: &&str| path.split('/').all(|part| !["", ".", ".."].contains(&part));
            return match path.strip_prefix("/static/").filter(is_below) {
                Some(path) => Ok(Source::Static(path.to_owned())),
                None => invalid("chart", "a file below /static/, such as /static/charts/shop.tgz"),
            };
        }
        let repository = |url: &str| {
            // `bitnami/nginx`, as on helm's command line.
            let chart = name.rsplit('/').next().unwrap_or(name).to_owned();
            Ok(Source::Repository { url: url.to_owned(), chart })
        };
        match name {
            "" => invalid("chart", "a chart, or spec.chartContent"),
            _ if name.starts_with("oci://") => Ok(Source::Oci(name.to_owned())),
            _ if is_http(name) || name.starts_with('/') => Ok(Source::Direct(name.to_owned())),
            _ if repo.starts_with("oci://") => Ok(Source::Oci(format!("{}/{name}", repo.trim_end_matches('/')))),
            _ if repo.contains(API) => invalid("repo", "another server; put the URL of a static archive in spec.chart"),
            _ if is_http(repo) => repository(repo),
            _ if !repo.is_empty() => invalid("repo", "a URL that starts with https://, http:// or oci://"),
            _ if name.starts_with("stable/") => repository(STABLE),
            _ => invalid("chart", "an oci:// reference or the URL of an archive, or a repository in spec.repo"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::tests::chart;
    use serde_json::json;

    fn source(name: &str, repo: &str) -> Option<Source> {
        Source::of(&chart(json!({"chart": name, "repo": repo}))).ok()
    }

    #[test]
    fn every_form_of_k3s_is_understood() {
        let repository = |url: &str| Source::Repository { url: url.into(), chart: "shop".into() };
        for (name, repo, expected) in [
            ("shop", "https://r.test/x", repository("https://r.test/x")),
            ("vendor/shop\n", "http://r.test", repository("http://r.test")),
            ("stable/shop", "", repository(STABLE)),
            ("oci://r.test/shop", "", Source::Oci("oci://r.test/shop".into())),
            ("shop", "oci://r.test/", Source::Oci("oci://r.test/shop".into())),
            ("https://r.test/shop.tgz", "https://r.test", Source::Direct("https://r.test/shop.tgz".into())),
            ("https://%{KUBERNETES_API}%/static/charts/a+up1.tgz", "", Source::Static("charts/a+up1.tgz".into())),
            ("https://%{KUBERNETES_API}%/static/a.tgz", "", Source::Static("a.tgz".into())),
        ] {
            assert_eq!(source(name, repo), Some(expected));
        }
        assert_eq!(Source::of(&chart(json!({"chart": "x", "chartContent": "AA=="}))), Ok(Source::Content));
    }

    #[test]
    fn options_and_paths_outside_the_static_directory_are_refused() {
        for name in
            ["", "shop", "--help", "https://%{KUBERNETES_API}%/static/../token", "%{KUBERNETES_API}%/static//etc"]
        {
            assert_eq!(source(name, ""), None, "{name}");
        }
        assert_eq!(source("shop", "r.test"), None);
    }
}
