//! `/statusz`: the version of a component and how long it has run (KEP-4827).

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::kubernetes::{GIT_VERSION, SERIES};
use crate::time;

const STRUCTURED: &str = "application/json;v=v1beta1;g=config.k8s.io;as=Statusz";

/// A component that serves the page.
#[derive(Clone, Copy, Debug)]
pub struct Statusz {
    /// Upstream's name, such as `kubelet`.
    pub component: &'static str,
    /// When it began to run.
    pub started: Timestamp,
    /// Its other pages for operators.
    pub paths: &'static [&'static str],
}

impl Statusz {
    /// The media type and the page: text, unless `accept` asks for the kind `Statusz` in JSON.
    #[must_use]
    pub fn render(&self, accept: &str, now: Timestamp) -> (&'static str, String) {
        let is_structured =
            |range: &str| STRUCTURED.split(';').all(|wanted| range.split(';').any(|part| part.trim() == wanted));
        if accept.split(',').any(is_structured) {
            return (STRUCTURED, self.object(now).to_string());
        }
        ("text/plain; charset=utf-8", self.text(now))
    }

    /// The page as an object.
    #[must_use]
    pub fn object(&self, now: Timestamp) -> Value {
        json!({"kind": "Statusz", "apiVersion": "config.k8s.io/v1beta1", "metadata": {"name": self.component},
            "startTime": time::from_epoch(self.started.as_second(), None), "uptimeSeconds": self.uptime(now),
            "goVersion": "", "binaryVersion": binary_version(), "emulationVersion": SERIES, "paths": self.paths})
    }

    /// The page for people.
    #[must_use]
    pub fn text(&self, now: Timestamp) -> String {
        let (up, binary) = (self.uptime(now), binary_version());
        let (hours, minutes, seconds) = (up / 3600, up / 60 % 60, up % 60);
        let (started, paths) = (self.started.strftime("%a %b %e %H:%M:%S UTC %Y"), self.paths.join(" "));
        format!(
            "{}\nStarted: {started}\nUp: {hours} hr {minutes:02} min {seconds:02} sec\nBinary version: {binary}\n\
             Emulation version: {SERIES}\nPaths: {paths}\n",
            heading(self.component, "statusz")
        )
    }

    fn uptime(&self, now: Timestamp) -> i64 {
        now.as_second().saturating_sub(self.started.as_second()).max(0)
    }
}

/// The first lines of the text of `statusz` or `flagz`.
#[must_use]
pub fn heading(component: &str, page: &str) -> String {
    format!(
        "\n{component} {page}\nWarning: This endpoint is not meant to be machine parseable, has no formatting \
         compatibility guarantees and is for debugging purposes only.\n"
    )
}

fn binary_version() -> &'static str {
    GIT_VERSION.trim_start_matches('v')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_text_unless_its_kind_is_requested() {
        let statusz = Statusz { component: "kubelet", started: Timestamp::UNIX_EPOCH, paths: &["/healthz"] };
        let page = |accept: &str| statusz.render(accept, Timestamp::from_second(3725).unwrap()).1;
        assert!(page("application/json, */*").contains("\nUp: 1 hr 02 min 05 sec\n"));
        let structured = page("application/json; as=Statusz; g=config.k8s.io; v=v1beta1");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&structured).unwrap()["uptimeSeconds"], 3725);
    }
}
