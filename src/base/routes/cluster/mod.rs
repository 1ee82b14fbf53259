//! The settings of the whole cluster: its switches, and the values of k3s's Traefik chart.
//!
//! Servers digest them into one object of [`Kind::Settings`], so they change together with the routes. Nodes receive only its `spec`,
//! which has no value that [`Cluster`] does not read.
//!
//! | module | content |
//! | --- | --- |
//! | `values` | from the spellings of all chart versions to Traefik's options |
//! | `entry_point` | [`EntryPoint`]: a named port |
//! | [`services`] | the Services that lead to entry points |
//! | [`telemetry`] | the options of metrics and access log |
//! | [`monitors`] | the objects that lead Prometheus to the proxies |

mod entry_point;
pub mod monitors;
pub mod services;
pub mod telemetry;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::defaults::{self, NAMESPACE, WiderDefault};
use coracle_apimachinery::json::text;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::{budget, duration};
use serde_json::{Map, Value, json};

pub use entry_point::{EntryPoint, PRIVATE_PORTS_START, Redirection};
pub use values::{InvalidValue, digest, merge};

use crate::objects::{Kind, Objects};
use crate::table::{Name, Origin, Reuse};
use crate::{ALIAS_CLASSES, CLASS, CONTROLLER};

/// The name of the HelmChartConfig, of its release and of its Service.
pub const NAME: &str = "traefik";

/// What applies to all routes.
#[derive(Debug, Default)]
pub struct Cluster {
    defaults: Vec<WiderDefault>,
    /// Whether `kube-system` has the HelmChart or a pod of a real Traefik.
    pub has_traefik: bool,
    pub all_entry_points: Vec<EntryPoint>,
    /// It has no routes, and is not among the others.
    metrics_entry: Option<EntryPoint>,
    /// Whether routes get the names for metrics and access log, which cost memory.
    pub(crate) labels_routes: bool,
    pub prometheus: telemetry::Prometheus,
    pub access_log: telemetry::AccessLog,
    pub ingresses: Provider,
    pub crd: Provider,
    /// Another name of the class `traefik`.
    pub class_name: String,
    pub allow_cross_namespace: bool,
    pub is_v2_syntax: bool,
    pub has_strict_prefixes: bool,
    pub insecure_skip_verify: bool,
    pub dial_timeout: Option<Duration>,
    pub response_header_timeout: Option<Duration>,
    pub reuse: Reuse,
    /// The names of certificate resolvers, in lower case.
    pub resolvers: Vec<String>,
    /// The `spec` of each TLSStore that the chart would create, by name.
    pub tls_stores: Value,
    /// The same for TLSOptions.
    pub tls_options: Value,
    /// The chart's Services without their ports, by the key under `expose`.
    pub services: Value,
    has_host_network: bool,
}

/// Which objects of a kind Traefik would read.
#[derive(Debug, Default)]
pub struct Provider {
    /// If not empty, only those of this class.
    pub class: String,
    is_disabled: bool,
    allows_external_names: bool,
    namespaces: Vec<String>,
    labels: Selector,
}

/// A certificate resolver. It can hold credentials, so only servers have it.
pub struct Resolver {
    pub name: String,
    /// By their lower-case path below `acme`. Lists are separated by commas.
    pub options: BTreeMap<String, String>,
}

/// Why an option was not set.
enum Unset {
    /// Routes work without it.
    Ignored,
    Unsupported,
    /// With what it must be.
    Invalid(&'static str),
}

impl Objects {
    /// Without the object, every switch is off.
    pub fn cluster(&self) -> &Cluster {
        self.derived(Kind::Settings, &origin().name, |it| Cluster::read(&it["spec"])).unwrap_or(Cluster::plain())
    }
}

impl Cluster {
    /// The settings without any values.
    pub(crate) fn plain() -> &'static Self {
        static PLAIN: budget::Lazy<Cluster> = budget::Lazy::new(|| Cluster::read(&Value::Null));
        &PLAIN
    }

    pub fn is_on(&self, default: WiderDefault) -> bool {
        self.defaults.contains(&default)
    }

    /// Those of `names` that exist, or without any names the default ones.
    pub fn entry_points(&self, names: &[&str]) -> Vec<&EntryPoint> {
        let all = || self.all_entry_points.iter();
        let has_defaults = all().any(|entry| entry.is_default);
        let is_named = |entry: &EntryPoint, name: &str| match (name, entry.name.as_str()) {
            ("http", "web") | ("https", "websecure") => all().all(|other| other.name != name),
            (_, "web" | "websecure") => entry.name == name,
            _ => entry.name.eq_ignore_ascii_case(name),
        };
        let is_chosen = |entry: &&EntryPoint| match names {
            [] => entry.is_default || !has_defaults,
            _ => names.iter().any(|name| is_named(entry, name)),
        };
        all().filter(is_chosen).collect()
    }

    /// The entry point that nodes serve on a port.
    pub fn entry_point(&self, port: u16) -> Option<&EntryPoint> {
        self.all_entry_points.iter().find(|entry| entry.port == port)
    }

    fn read(spec: &Value) -> Self {
        let is_on = |default: &WiderDefault| spec["defaults"][default.annotation()] == "true";
        let mut cluster = Self {
            defaults: WiderDefault::ALL.iter().copied().filter(is_on).collect(),
            has_traefik: spec["hasTraefik"] == true,
            all_entry_points: EntryPoint::of_chart(),
            resolvers: list(text(spec, "resolvers")),
            tls_stores: spec["tlsStore"].clone(),
            tls_options: spec["tlsOptions"].clone(),
            services: spec.get("services").cloned().unwrap_or_else(|| services::of_values(&Value::Null)),
            ..Self::default()
        };
        // A server of a later release may send further options.
        members(&spec["options"]).for_each(|(key, value)| _ = cluster.set(key, value.as_str().unwrap_or_default()));
        entry_point::place(&mut cluster);
        cluster.all_entry_points.iter_mut().for_each(|entry| entry.is_closed = spec["isBroken"] == true);
        cluster.labels_routes = spec["isScraped"] == true || cluster.access_log.file().is_some();
        let metrics = cluster.all_entry_points.iter().position(EntryPoint::is_for_metrics);
        let is_served =
            !cluster.has_traefik && cluster.prometheus.is_enabled != Some(false) && !cluster.guards_metrics();
        cluster.metrics_entry = metrics.map(|at| cluster.all_entry_points.remove(at)).filter(|_| is_served);
        cluster
    }

    /// Whether Traefik may protect its metrics, which the proxy cannot.
    fn guards_metrics(&self) -> bool {
        let is_guarded =
            |it: &EntryPoint| it.is_for_metrics() && (it.is_closed || it.tls || !it.middlewares.is_empty());
        self.prometheus.is_manual || self.all_entry_points.iter().any(is_guarded)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Unset> {
        match key.splitn(3, '.').collect::<Vec<_>>()[..] {
            ["entrypoints", name, option] => entry_point::set(&mut self.all_entry_points, name, option, value)?,
            ["providers", "kubernetescrd", "allowcrossnamespace"] => self.allow_cross_namespace = flag(value)?,
            ["providers", "kubernetescrd", ref option @ ..] => self.crd.set(&option.concat(), value)?,
            ["providers", "kubernetesingress", "strictprefixmatching"] => self.has_strict_prefixes = flag(value)?,
            ["providers", "kubernetesingress", ref option @ ..] => self.ingresses.set(&option.concat(), value)?,
            ["metrics", "prometheus", ref option @ ..] => self.prometheus.set(&option.concat(), value)?,
            ["accesslog", ref option @ ..] => self.access_log.set(&option.join("."), value)?,
            ["core", "defaultrulesyntax"] => self.is_v2_syntax = value == "v2",
            ["ingressclass", "name"] => self.class_name = value.to_owned(),
            ["hostnetwork"] => self.has_host_network = flag(value)?,
            ["serverstransport", "insecureskipverify"] => self.insecure_skip_verify = flag(value)?,
            ["serverstransport", "forwardingtimeouts", "dialtimeout"] => self.dial_timeout = timeout(value)?,
            ["serverstransport", "forwardingtimeouts", "responseheadertimeout"] => {
                self.response_header_timeout = timeout(value)?;
            }
            ["serverstransport", option @ "maxidleconnsperhost"]
            | ["serverstransport", "forwardingtimeouts", option @ "idleconntimeout"] => {
                return self.reuse.set(option, value).then_some(()).ok_or(Unset::Ignored);
            }
            ["providers", "file", "watch"] => return Err(Unset::Ignored),
            ["experimental", "plugins" | "localplugins", ..]
            | ["providers", _]
            | ["providers", _, "enabled" | "filename" | "directory" | "endpoint" | "endpoints"]
            | ["serverstransport", "rootcas"]
            | ["configfile" | "extraobjects" | "certificatesresolvers", ..] => return Err(Unset::Unsupported),
            _ => return Err(Unset::Ignored),
        }
        Ok(())
    }
}

impl Provider {
    /// Whether routes may name a Service of type ExternalName. The error is a message for users.
    pub(crate) fn check_external(&self, service: &Name, provider: &str) -> Result<(), String> {
        let value = format!("providers.kubernetes{provider}.allowExternalNameServices");
        let message = || format!("Service {service} is an ExternalName; set {value} in the HelmChartConfig traefik");
        self.allows_external_names.then_some(()).ok_or_else(message)
    }

    /// Whether an object's namespace and labels are selected.
    pub fn selects(&self, object: &Value) -> bool {
        let (metadata, none) = (&object["metadata"], Map::new());
        !self.is_disabled
            && (self.namespaces.is_empty() || self.namespaces.iter().any(|name| name == text(metadata, "namespace")))
            && self.labels.matches(metadata["labels"].as_object().unwrap_or(&none))
    }

    fn set(&mut self, option: &str, value: &str) -> Result<(), Unset> {
        match option {
            "" | "enabled" => self.is_disabled = !flag(value)?,
            "ingressclass" => self.class = value.to_owned(),
            "namespaces" => self.namespaces = list(value),
            "labelselector" => self.labels = Selector::parse(value).map_err(|_| Unset::Invalid("a label selector"))?,
            "allowexternalnameservices" => self.allows_external_names = flag(value)?,
            "allowemptyservices" | "publishedservice.enabled" if flag(value)? => {}
            _ => return Err(Unset::Ignored),
        }
        Ok(())
    }
}

/// The one object of [`Kind::Settings`].
pub fn origin() -> Origin {
    Origin { kind: Kind::Settings, name: Name::new(NAMESPACE, NAME) }
}

/// That object for a cluster with all switches on and these values of the chart.
pub fn of_new_cluster(values: &Value) -> Value {
    let mut object = digest(values).unwrap_or_else(|_| json!({"spec": {"isBroken": true}}));
    object["metadata"] = json!({"namespace": NAMESPACE, "name": NAME});
    object["spec"]["defaults"] = switches(|_| true);
    object
}

/// The field `spec.defaults` of that object. With the retired switches, a proxy of the previous release compiles the same routes.
pub fn switches(is_on: impl Fn(WiderDefault) -> bool) -> Value {
    let current = WiderDefault::ALL.iter().map(|switch| (switch.annotation(), is_on(*switch)));
    current.chain(defaults::RETIRED.map(|key| (key, true))).map(|(key, value)| (key, value.to_string())).collect()
}

/// Empty on nodes.
pub fn resolvers(objects: &Objects) -> Vec<Resolver> {
    let resolver = |(name, all): (&String, &Value)| {
        let mut options = BTreeMap::new();
        options.extend(members(all).map(|(key, _)| (key.clone(), text(all, key).to_owned())));
        Resolver { name: name.clone(), options }
    };
    members(&object(objects)["resolvers"]).map(resolver).collect()
}

/// The chart's `env` and `envFrom`. Null on nodes.
pub fn environment(objects: &Objects) -> (&Value, &Value) {
    (&object(objects)["env"], &object(objects)["envFrom"])
}

/// The object of [`Kind::Settings`], or null.
pub fn object(objects: &Objects) -> &Value {
    objects.get(Kind::Settings, &origin().name).unwrap_or(&Value::Null)
}

/// Whether the name of a Gateway or class announces that it is not for the internet. Other controllers give each its own address,
/// so manifests often have no other sign of that.
pub(crate) fn is_internal(name: &str) -> bool {
    let words = ["internal", "intern", "int", "intranet", "private", "lan", "local", "vpn", "tailscale", "tailnet"];
    name.split(['-', '.']).any(|word| words.contains(&word))
}

/// Whether a class of ours seems meant for another entrance: it has an internal name, or an older one serves for renaming [`CLASS`].
pub(crate) fn is_separate_class(objects: &Objects, kind: Kind, class: &str) -> bool {
    let is_usual = |name: &str| name.is_empty() || name == CLASS || ALIAS_CLASSES.contains(&name);
    if is_usual(class) || objects.get(kind, &Name::new("", class)).is_none() {
        return false;
    }
    let shares = |(name, object): &(&Name, &Value)| {
        members(&object["spec"]).any(|(_, value)| value == CONTROLLER)
            && !is_usual(&name.name)
            && !is_internal(&name.name)
    };
    objects.by_age(kind).into_iter().find(shares).is_none_or(|(first, _)| first.name != class)
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn flag(text: &str) -> Result<bool, Unset> {
    crate::ingress::boolean(text).ok_or(Unset::Invalid("true or false"))
}

fn timeout(text: &str) -> Result<Option<Duration>, Unset> {
    seconds_or_duration(text).map(Some).ok_or(Unset::Invalid("a duration such as 60s"))
}

pub(crate) fn seconds_or_duration(text: &str) -> Option<Duration> {
    let seconds = text.parse::<u32>().ok().map(|seconds| Duration::from_secs(seconds.into()));
    seconds.or_else(|| duration::parse_unsigned(text))
}
