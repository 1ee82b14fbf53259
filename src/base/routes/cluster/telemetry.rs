//! Traefik's options for Prometheus and for its access log, and the names that both give to routes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::{Unset, flag, list, timeout};

/// The entry point that serves the metrics.
pub const METRICS: &str = "metrics";
/// Its port in Traefik's pod. On nodes it usually belongs to the node exporter.
pub(super) const METRICS_PORT: u16 = 9100;
/// The only directory of a node in which the values can place a log.
const LOG_DIRECTORY: &str = "/var/log/traefik/";
/// Stands for the standard output of Traefik's pod.
pub const NO_FILE: &str = "-";
/// The providers of Ingresses and of IngressRoutes.
pub(crate) const INGRESS: &str = "kubernetes";
pub(crate) const CRD: &str = "kubernetescrd";
/// Characters of a name in a label.
const NAME_MAX: usize = 200;

/// Below `metrics.prometheus`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Prometheus {
    /// `None` is the chart's default: on, but nothing shows that anyone reads them.
    pub(super) is_enabled: Option<bool>,
    pub(super) is_manual: bool,
    pub omits_entry_points: bool,
    pub has_routers: bool,
    pub omits_services: bool,
    buckets: Vec<f64>,
}

/// Below `accesslog`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessLog {
    is_enabled: Option<bool>,
    file: Option<String>,
    pub format: Format,
    pub drops_queries: bool,
    pub fields: Modes,
    pub headers: Modes,
    statuses: Vec<RangeInclusive<u16>>,
    keeps_retried: bool,
    min_duration: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// `Generic`, followed by fields of Traefik.
    #[default]
    Common,
    /// Apache's combined format.
    Generic,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Keep,
    Drop,
    Redact,
}

/// By lower-case name. The empty one has the default.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Modes(BTreeMap<String, Mode>);

impl Prometheus {
    /// The upper bounds of durations, in seconds.
    pub fn buckets(&self) -> &[f64] {
        if self.buckets.is_empty() { &[0.1, 0.3, 1.2, 5.0] } else { &self.buckets }
    }

    pub(super) fn set(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        match option {
            "" | "enabled" => self.is_enabled = Some(flag(value)?),
            "entrypoint" if value == METRICS => {}
            "manualrouting" => self.is_manual = flag(value)?,
            "addentrypointslabels" => self.omits_entry_points = !flag(value)?,
            "addrouterslabels" => self.has_routers = flag(value)?,
            "addserviceslabels" => self.omits_services = !flag(value)?,
            "buckets" => {
                let bounds: Option<Vec<f64>> = list(value).iter().map(|bound| bound.parse().ok()).collect();
                let bounds = bounds.filter(|all| all.len() <= 32 && all.is_sorted_by(|a, b| a < b));
                self.buckets = bounds.ok_or(Unset::Invalid("up to 32 ascending numbers"))?;
            }
            _ => return Err(Unset::Ignored),
        }
        self.is_enabled.get_or_insert(true);
        Ok(())
    }
}

impl AccessLog {
    /// A path on the nodes or [`NO_FILE`]; `None` without a log.
    pub fn file(&self) -> Option<&str> {
        self.is_enabled?.then(|| self.file.as_deref().unwrap_or(NO_FILE))
    }

    /// Whether a request passes any filter, or there is none.
    pub fn keeps(&self, status: u16, retries: u32, duration: Duration) -> bool {
        (self.statuses.is_empty() && !self.keeps_retried && self.min_duration.is_none())
            || self.statuses.iter().any(|range| range.contains(&status))
            || (self.keeps_retried && retries > 0)
            || self.min_duration.is_some_and(|least| duration > least)
    }

    pub(super) fn set(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        match option {
            "" => self.is_enabled = Some(flag(value)?),
            "filepath" => self.file = is_log_file(value).then(|| value.to_owned()),
            "format" if value == "json" => self.format = Format::Json,
            "format" if value == "genericCLF" => self.format = Format::Generic,
            "format" if value == "common" => {}
            // Lines are always queued.
            "bufferingsize" => {}
            "addinternals" | "dualoutput" if value == "false" => {}
            "filters.retryattempts" => self.keeps_retried = flag(value)?,
            "filters.minduration" => self.min_duration = timeout(value)?.filter(|least| !least.is_zero()),
            "filters.statuscodes" => {
                let range = |text: &str| {
                    let (first, last) = text.split_once('-').unwrap_or((text, text));
                    Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
                };
                // Traefik also starts without a filter that it cannot read.
                let ranges: Option<Vec<_>> = list(value).iter().map(|text| range(text)).collect();
                self.statuses = ranges.ok_or(Unset::Ignored)?;
            }
            "fields.queryparameters.defaultmode" => self.drops_queries = value == "drop",
            _ => match option.strip_prefix("fields.headers.") {
                Some(option) => self.headers.set(option, value)?,
                None => self.fields.set(option.strip_prefix("fields.").ok_or(Unset::Ignored)?, value)?,
            },
        }
        self.is_enabled.get_or_insert(true);
        Ok(())
    }
}

impl Modes {
    pub fn of(&self, name: &str) -> Option<Mode> {
        self.0.get(&name.to_ascii_lowercase()).or_else(|| self.0.get("")).copied()
    }

    fn set(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        let name = if option == "defaultmode" { "" } else { option.strip_prefix("names.").ok_or(Unset::Ignored)? };
        let mode = match value {
            "keep" => Mode::Keep,
            "drop" => Mode::Drop,
            "redact" => Mode::Redact,
            _ => return Err(Unset::Ignored),
        };
        self.0.insert(name.to_owned(), mode);
        Ok(())
    }
}

/// Whether nodes may create and truncate this file because the API requests it.
pub fn is_log_file(path: &str) -> bool {
    path.strip_prefix(LOG_DIRECTORY).is_some_and(|name| !name.contains('/') && !matches!(name, "" | "." | ".."))
}

/// Traefik's names for a route.
#[derive(Debug, PartialEq)]
pub struct RouteLabel {
    pub router: Arc<str>,
    pub service: Arc<str>,
    /// It has several entry points. One with TLS or Middlewares then puts its own name in front.
    pub is_shared: bool,
}

/// The letters and digits of `text` with one dash for each gap, and the provider.
pub(crate) fn name(text: &str, provider: &str) -> Arc<str> {
    let words: Vec<&str> = text.split(|it: char| !it.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    format!("{:.NAME_MAX$}@{provider}", words.join("-")).into()
}
