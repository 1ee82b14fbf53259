//! Reads the values of Traefik's chart. Like the chart, it turns them into the options of Traefik's command line.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};

use super::telemetry::NO_FILE;
use super::{Cluster, EntryPoint, Unset, members, monitors, services};

/// Bytes of the part that every proxy holds.
const SPEC_MAX: usize = 64 << 10;
/// Below `ports.NAME`: the chart's spellings, and the option of the entry point for each. The first match applies.
const SPELLINGS: [(&str, &str); 10] = [
    ("redirectto", "http.redirections.entrypoint.to"),
    ("redirectto.port", "http.redirections.entrypoint.to"),
    ("redirectto.", "http.redirections.entrypoint."),
    ("redirections.", "http.redirections."),
    ("middlewares", "http.middlewares"),
    ("tls.enabled", "http.tls"),
    ("http.tls.enabled", "http.tls"),
    ("tls.", "http.tls."),
    ("expose", "expose.default"),
    ("exposeinternal", "expose.internal"),
];

/// By lower-case path. Traefik ignores the case of options.
type Options = BTreeMap<String, String>;

/// A value with which Traefik would not start.
#[derive(Debug)]
pub struct InvalidValue {
    key: String,
    value: String,
    expected: &'static str,
}

impl fmt::Display for InvalidValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Alerts and reports hide a value up to its closing quotation mark, so those within it must be escaped.
        let value = format!("{:.100}", self.value);
        write!(f, "{:.100} is {value:?}, but must be {}", self.key, self.expected)
    }
}

/// Merges as Helm does: maps by key, and other values as a whole.
pub fn merge(values: &mut Value, later: &Value) {
    match (values.is_object(), later) {
        (true, Value::Object(later)) => later.iter().for_each(|(key, value)| merge(&mut values[key], value)),
        _ => *values = later.clone(),
    }
}

/// The object of [`crate::Kind::Settings`] for these values. `unsupported` and `ignored` name the options without effect,
/// and `chart` is the version that could run them.
///
/// # Errors
/// The first invalid value.
pub fn digest(values: &Value) -> Result<Value, InvalidValue> {
    let mut object = json!({"env": values["env"], "envFrom": values["envFrom"], "chart": chart_version(values)});
    let services = services::of_values(&values["service"]);
    let mut spec = json!({"tlsStore": values["tlsStore"], "tlsOptions": values["tlsOptions"], "services": services});
    let mut trial = Cluster { all_entry_points: EntryPoint::of_chart(), ..Cluster::default() };
    let (mut ignored, mut unsupported) = (BTreeSet::new(), BTreeSet::new());
    for (key, value) in options(values, &mut ignored) {
        let resolver = key.strip_prefix("certificatesresolvers.").and_then(|rest| rest.split_once(".acme."));
        if let Some((name, option)) = resolver {
            object["resolvers"][name][option] = value.into();
            continue;
        }
        let value = items(&values["env"]).fold(value, |value, variable| match variable["value"].as_str() {
            Some(literal) if value.len().max(literal.len()) < 1024 => {
                value.replace(&format!("$({})", text(variable, "name")), literal)
            }
            _ => value,
        });
        let subject = key.split('.').take(if key.contains("plugins.") { 3 } else { 5 }).collect::<Vec<_>>().join(".");
        match trial.set(&key, &value) {
            Ok(()) => {
                let is_udp = value.rsplit('/').next().is_some_and(|it| it.eq_ignore_ascii_case("udp"));
                unsupported.extend(is_udp.then(|| format!("{subject} (UDP)")));
                spec["options"][&key] = value.into();
            }
            Err(Unset::Invalid(expected)) => return Err(InvalidValue { key, value, expected }),
            Err(Unset::Unsupported) if value == "false" => {}
            Err(Unset::Unsupported) => drop(unsupported.insert(subject)),
            Err(Unset::Ignored) => drop(ignored.insert(subject)),
        }
    }
    object["prometheus"] = values["metrics"]["prometheus"].clone();
    unsupported.extend(trial.guards_metrics().then(|| "metrics behind routes, Middlewares or TLS".to_owned()));
    let bound = trial.all_entry_points.iter().filter(|entry| entry.is_bound);
    unsupported.extend(bound.map(|entry| format!("entrypoints.{} on one address", entry.name)));
    let resolvers: Vec<&str> = members(&object["resolvers"]).map(|(name, _)| name.as_str()).collect();
    spec["resolvers"] = resolvers.join(",").into();
    check(&spec)?;
    object["spec"] = spec;
    for (field, keys) in [("ignored", ignored), ("unsupported", unsupported)] {
        object[field] = format!("{:.400}", Vec::from_iter(keys).join(", ")).into();
    }
    Ok(object)
}

/// A major version of the chart that accepts these spellings. From 39 on, it refuses unknown values.
fn chart_version(values: &Value) -> u8 {
    let in_port = |key: &str, is: fn(&Value) -> bool| members(&values["ports"]).any(|(_, port)| is(&port[key]));
    let signs = [
        (24, in_port("redirectTo", Value::is_string)),
        (26, in_port("expose", Value::is_boolean)),
        (32, values["certResolvers"].is_object()),
        (33, in_port("redirectTo", Value::is_object)),
        (38, in_port("redirections", Value::is_object) || in_port("tls", Value::is_object)),
        (41, values["accessLog"].is_object() || values["providers"]["file"]["content"].is_object()),
        (39, in_port("http", Value::is_object)),
    ];
    signs.into_iter().find(|(_, is_shown)| *is_shown).map_or(38, |(version, _)| version)
}

fn check(spec: &Value) -> Result<(), InvalidValue> {
    let size = spec.to_string().len();
    if size > SPEC_MAX {
        let key = "the size of ports, service and TLS settings".to_owned();
        return Err(InvalidValue { key, value: size.to_string(), expected: "at most 64 KiB" });
    }
    let mut types = members(&spec["services"]).map(|(_, service)| text(&service["spec"], "type"));
    if let Some(other) = types.find(|it| !matches!(*it, "LoadBalancer" | "NodePort" | "ClusterIP")) {
        let expected = "LoadBalancer, NodePort or ClusterIP";
        return Err(InvalidValue { key: "service.type".to_owned(), value: other.to_owned(), expected });
    }
    let is_range = |it: &Value| it.as_str().is_some_and(|it| super::entry_point::ranges(it).is_ok());
    let mut sources = members(&spec["services"]).filter_map(|(_, it)| it["spec"].get("loadBalancerSourceRanges"));
    if let Some(other) = sources.find(|it| !it.is_array() || !items(it).all(is_range)) {
        let key = "service.loadBalancerSourceRanges".to_owned();
        return Err(InvalidValue { key, value: other.to_string(), expected: "a list of CIDR ranges" });
    }
    for entry in Cluster::read(spec).all_entry_points {
        if let Some(redirection) = entry.redirection.filter(|it| it.port == 0) {
            let key = format!("the redirection of {}", entry.name);
            return Err(InvalidValue { key, value: redirection.to, expected: "an entry point or :PORT" });
        }
    }
    Ok(())
}

fn options(values: &Value, ignored: &mut BTreeSet<String>) -> Options {
    let mut options = Options::new();
    for (key, value) in members(values) {
        match key.as_str() {
            "ports" => members(value).for_each(|(name, port)| add_port(name, port, &mut options)),
            "certResolvers" => members(value)
                .for_each(|(name, acme)| flatten(&format!("certificatesresolvers.{name}.acme"), acme, &mut options)),
            "certificatesResolvers" | "core" | "experimental" | "hostNetwork" | "ingressClass" | "providers" => {
                flatten(key, value, &mut options);
            }
            "metrics" => add_metrics(value, &mut options),
            "accessLog" => add_access_log(value, &mut options),
            "logs" => {
                add_access_log(&value["access"], &mut options);
                ignored
                    .extend(members(value).filter(|(key, _)| *key != "access").map(|(key, _)| format!("logs.{key}")));
            }
            "extraObjects" => flatten(key, &items(value).next().is_some().into(), &mut options),
            "additionalArguments" | "globalArguments" | "env" | "envFrom" | "service" | "tlsOptions" | "tlsStore" => {}
            _ => drop(ignored.insert(key.clone())),
        }
    }
    let arguments = items(&values["globalArguments"]).chain(items(&values["additionalArguments"]));
    let mut arguments = arguments.filter_map(Value::as_str).map(str::trim).peekable();
    while let Some(argument) = arguments.next() {
        let separate = || (argument, arguments.next_if(|next| !next.starts_with('-')).unwrap_or("true"));
        let (key, value) = argument.split_once('=').unwrap_or_else(separate);
        let key = key.trim_start_matches('-').to_lowercase();
        // Traefik appends the values of a list that is repeated.
        let is_list =
            ["middlewares", "trustedips", "sans", "namespaces", "resolvers"].iter().any(|it| key.ends_with(it));
        let earlier = options.remove(&key).filter(|_| is_list).map(|earlier| earlier + ",");
        options.insert(key, earlier.unwrap_or_default() + value);
    }
    options.retain(|_, value| !value.is_empty());
    if let Some(path) = options.get_mut("accesslog.filepath") {
        *path = on_node(values, path).unwrap_or_else(|| NO_FILE.to_owned());
    }
    options
}

fn add_metrics(metrics: &Value, options: &mut Options) {
    for (name, exporter) in members(metrics) {
        if name != "prometheus" {
            flatten(&format!("metrics.{name}"), exporter, options);
            continue;
        }
        flatten("metrics.prometheus", &(!exporter.is_null() && *exporter != false).into(), options);
        for (key, value) in members(exporter).filter(|(key, _)| !monitors::VALUES.contains(&key.as_str())) {
            flatten(&format!("metrics.prometheus.{key}"), value, options);
        }
    }
}

fn add_access_log(log: &Value, options: &mut Options) {
    let mut own = Options::new();
    flatten("accesslog", log, &mut own);
    for (key, value) in own.into_iter().filter(|_| log["enabled"] == true) {
        options.insert(key.replace("accesslog.enabled", "accesslog").replace("fields.general.", "fields."), value);
    }
}

/// Where a file of Traefik's pod is on the node, if it is in a `hostPath` volume.
fn on_node(values: &Value, path: &str) -> Option<String> {
    items(&values["additionalVolumeMounts"]).find_map(|mount| {
        let rest = path.strip_prefix(text(mount, "mountPath").trim_end_matches('/'))?;
        let volume = items(&values["deployment"]["additionalVolumes"]).find(|it| it["name"] == mount["name"])?;
        Some(format!("{}{rest}", volume["hostPath"]["path"].as_str()?.trim_end_matches('/')))
    })
}

fn add_port(name: &str, port: &Value, options: &mut Options) {
    let mut own = Options::new();
    members(port).for_each(|(key, value)| flatten(key, value, &mut own));
    own.extend(port.is_null().then(|| ("removed".to_owned(), "true".to_owned())));
    for (key, value) in own {
        let renamed = SPELLINGS.iter().find_map(|(old, new)| {
            let rest = key.strip_prefix(old).filter(|rest| rest.is_empty() || old.ends_with('.'))?;
            Some(format!("{new}{rest}"))
        });
        options.insert(format!("entrypoints.{}.{}", name.to_lowercase(), renamed.unwrap_or(key)), value);
    }
}

fn flatten(path: &str, value: &Value, options: &mut Options) {
    let scalar = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let text = match value {
        Value::Null => return,
        Value::Object(map) if map.is_empty() && path.ends_with("Challenge") => "true".to_owned(),
        Value::Object(map) => {
            return map.iter().for_each(|(key, it)| flatten(&format!("{path:.200}.{key}"), it, options));
        }
        Value::Array(list) if list.iter().any(Value::is_object) => {
            return list
                .iter()
                .enumerate()
                .for_each(|(at, item)| flatten(&format!("{path:.200}[{at}]"), item, options));
        }
        Value::Array(list) => list.iter().map(scalar).collect::<Vec<_>>().join(","),
        _ => scalar(value),
    };
    options.extend((!text.is_empty()).then(|| (path.to_lowercase(), text)));
}
