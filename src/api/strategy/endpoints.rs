//! Endpoints and EndpointSlices: what traffic may be sent to. Loopback and link-local addresses are those of whoever connects, the
//! API server's among them, so nobody may name them.

use std::net::IpAddr;

use serde_json::Value;

use super::address::{address_faults, ambiguous_ip, check_new, parse_ip, unparsed};
use super::field::{Field, TextRule};
use super::gated::Gated;
use super::value::{int, list, null_if_empty};
use super::{Context, Strategy, fixed, warnings};
use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
const ADDRESS_TYPES: [&str; 3] = ["FQDN", "IPv4", "IPv6"];
const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const HINTS_MAX: usize = 8;

/// Endpoints.
pub static ENDPOINTS: Strategy = Strategy {
    warnings: warnings::network::endpoints,
    validate_create: |context, new| subsets(context, new, None),
    validate_update: |context, new, old| subsets(context, new, Some(old)),
    stricter: |_, new, old| {
        check_new(new, old, &["subsets[].addresses[].ip", "subsets[].notReadyAddresses[].ip"], ambiguous_ip)
    },
    create_on_update: true,
    ..Strategy::DEFAULT
};

/// EndpointSlices.
pub static SLICE: Strategy = Strategy {
    prepare_create: |_, new| null_if_empty(new, &["endpoints", "ports"]),
    prepare_update: |_, new, _| null_if_empty(new, &["endpoints", "ports"]),
    gated: &[Gated::new("endpoints[]", &["deprecatedTopology"])],
    warnings: warnings::network::endpoint_slice,
    validate_create: |context, new| slice(context, new, None),
    validate_update: |context, new, old| {
        let mut errors = slice(context, new, Some(old));
        errors.extend(fixed::changes(context, new, old));
        errors
    },
    stricter: |_, new, old| match text_at(new, "/addressType") {
        "IPv4" => check_new(new, old, &["endpoints[].addresses[]"], ambiguous_ip),
        _ => ErrorList::new(),
    },
    generation: true,
    counted_metadata: Some("labels"),
    ..Strategy::DEFAULT
};

/// The Service `kubernetes` names the server itself, which has nothing but loopback on a machine without a network.
fn is_own(context: &Context<'_>) -> bool {
    context.identity.user().name == "system:apiserver"
        && context.namespace == "default"
        && context.name.starts_with("kubernetes")
}

fn all(field: &str, value: &str, faults: Vec<String>) -> impl Iterator<Item = FieldError> {
    faults.into_iter().map(move |why| FieldError::invalid(field, value, why))
}

fn subsets(context: &Context<'_>, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    if is_own(context) || old.is_some_and(|old| old["subsets"] == new["subsets"]) {
        return errors;
    }
    for (i, subset) in list(new, "/subsets").iter().enumerate() {
        let at = format!("subsets[{i}]");
        if list(subset, "/addresses").is_empty() && list(subset, "/notReadyAddresses").is_empty() {
            errors.push(FieldError::required(&at, "must specify `addresses` or `notReadyAddresses`"));
        }
        for key in ["addresses", "notReadyAddresses"] {
            for (j, address) in list(subset, &format!("/{key}")).iter().enumerate() {
                errors.extend(endpoint_address(address, &format!("{at}.{key}[{j}]")));
            }
        }
        let ports = list(subset, "/ports");
        for (j, port) in ports.iter().enumerate() {
            let at = format!("{at}.ports[{j}]");
            if ports.len() > 1 && text_at(port, "/name").is_empty() {
                errors.push(FieldError::required(format!("{at}.name"), ""));
            }
            let number = int(port, "/port").unwrap_or(0);
            if !(1..=65535).contains(&number) {
                errors.push(FieldError::invalid(
                    format!("{at}.port"),
                    number,
                    "must be between 1 and 65535, inclusive",
                ));
            }
            errors.extend(endpoint_port(port, &at));
        }
    }
    errors
}

fn endpoint_address(address: &Value, at: &str) -> ErrorList {
    let (ip, field) = (text_at(address, "/ip"), format!("{at}.ip"));
    let mut errors = ErrorList::new();
    if ip.parse::<IpAddr>().is_err() {
        errors.push(FieldError::invalid(&field, ip, unparsed(ip)));
    }
    errors.extend(host(address, at, ["hostname", "nodeName"]));
    if let Some(parsed) = parse_ip(ip) {
        errors.extend(all(&field, ip, not_endpoint(parsed)));
    } else {
        errors.push(FieldError::invalid(&field, ip, "must be a valid IP address"));
    }
    errors
}

/// The names of an endpoint's host and node, in the order of `keys`.
fn host(endpoint: &Value, at: &str, keys: [&str; 2]) -> ErrorList {
    let (mut errors, endpoint) = (ErrorList::new(), Field::new(endpoint, at));
    for key in keys {
        let rule: TextRule = if key == "hostname" { names::dns1123_label } else { names::dns1123_subdomain };
        endpoint.each(key, &mut |name| name.check(&mut errors, rule));
    }
    errors
}

/// Name and protocols of a port.
fn endpoint_port(port: &Value, at: &str) -> ErrorList {
    let (name, protocol) = (text_at(port, "/name"), text_at(port, "/protocol"));
    let mut errors = ErrorList::new();
    if !name.is_empty() {
        errors.extend(all(&format!("{at}.name"), name, names::dns1123_label(name)));
    }
    if port["protocol"].is_null() {
        errors.push(FieldError::required(format!("{at}.protocol"), ""));
    } else if !PROTOCOLS.contains(&protocol) {
        errors.push(FieldError::not_supported(format!("{at}.protocol"), protocol, &PROTOCOLS));
    }
    if let Some(protocol) = port["appProtocol"].as_str() {
        errors.extend(all(&format!("{at}.appProtocol"), protocol, names::qualified_name(protocol)));
    }
    errors
}

fn slice(context: &Context<'_>, new: &Value, old: Option<&Value>) -> ErrorList {
    // Upstream reports the errors of its declarative rules last.
    let (mut errors, mut declared) = (slice_ports(list(new, "/ports")), ErrorList::new());
    let kind = text_at(new, "/addressType");
    Field::new(&new["addressType"], "addressType").check_required_one_of(&mut declared, &ADDRESS_TYPES);
    if is_own(context) || old.is_some_and(|old| old["endpoints"] == new["endpoints"]) {
        return ErrorList::from([errors, declared]);
    }
    let endpoints = list(new, "/endpoints");
    if endpoints.len() > ENDPOINTS_MAX {
        errors.push(FieldError::too_many("endpoints", endpoints.len(), ENDPOINTS_MAX));
        return ErrorList::from([errors, declared]);
    }
    for (i, endpoint) in endpoints.iter().enumerate() {
        let at = format!("endpoints[{i}]");
        let (addresses, field) = (list(endpoint, "/addresses"), format!("{at}.addresses"));
        if addresses.is_empty() {
            declared.push(FieldError::required(&field, ""));
        } else if addresses.len() > ADDRESSES_MAX {
            declared.push(FieldError::too_many(&field, addresses.len(), ADDRESSES_MAX));
        }
        for (j, address) in addresses.iter().filter_map(Value::as_str).enumerate() {
            errors.extend(slice_address(kind, address, &field, j));
        }
        errors.extend(host(endpoint, &at, ["nodeName", "hostname"]));
        errors.extend(hints(endpoint, &at));
    }
    ErrorList::from([errors, declared])
}

fn slice_ports(ports: &[Value]) -> ErrorList {
    let mut errors = ErrorList::new();
    if ports.len() > PORTS_MAX {
        errors.push(FieldError::too_many("ports", ports.len(), PORTS_MAX));
        return errors;
    }
    let mut seen = std::collections::HashSet::new();
    for (i, port) in ports.iter().enumerate() {
        let at = format!("ports[{i}]");
        if !seen.insert(text_at(port, "/name")) {
            errors.push(FieldError::duplicate(format!("{at}.name"), text_at(port, "/name")));
        }
        errors.extend(endpoint_port(port, &at));
    }
    errors
}

fn slice_address(kind: &str, address: &str, field: &str, index: usize) -> ErrorList {
    let at = format!("{field}[{index}]");
    let parsed = address.parse::<IpAddr>();
    match kind {
        "IPv4" | "IPv6" => {
            let faults = match (kind, &parsed) {
                ("IPv6", _) => address_faults(address),
                (_, Err(_)) => vec![unparsed(address)],
                _ => Vec::new(),
            };
            if !faults.is_empty() {
                return all(&at, address, faults).collect();
            }
            let Ok(ip) = parsed else { return ErrorList::new() };
            let mut errors = ErrorList::new();
            if ip.to_canonical().is_ipv6() != (kind == "IPv6") {
                errors.push(FieldError::invalid(field, address, format!("must be an {kind} address")));
            }
            errors.extend(all(&at, address, not_endpoint(ip)));
            errors
        }
        "FQDN" => {
            let mut faults = names::dns1123_subdomain(address.strip_suffix('.').unwrap_or(address));
            if faults.is_empty() && !address.trim_end_matches('.').contains('.') {
                faults.push("should be a domain with at least two segments separated by dots".to_owned());
            }
            all(&at, address, faults).collect()
        }
        _ => ErrorList::new(),
    }
}

fn hints(endpoint: &Value, at: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    for (key, check) in [("forZones", names::label_value as fn(&str) -> _), ("forNodes", names::dns1123_subdomain)] {
        let (hints, field) = (list(endpoint, &format!("/hints/{key}")), format!("{at}.hints.{key}"));
        if hints.len() > HINTS_MAX {
            errors.push(FieldError::too_many(field, hints.len(), HINTS_MAX));
            return errors;
        }
        let names: Vec<&str> = hints.iter().map(|hint| text_at(hint, "/name")).collect();
        for (i, name) in names.iter().enumerate() {
            let field = format!("{field}[{i}].name");
            if names[..i].contains(name) {
                errors.push(FieldError::duplicate(&field, *name));
            }
            errors.extend(all(&field, name, check(name)));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_names_addresses_of_whoever_connects() {
        for refused in [
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "::ffff:127.0.0.1",
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::1",
            "0.0.0.0",
            "::",
            "224.0.0.1",
            "ff02::1",
        ] {
            assert_eq!(not_endpoint(refused.parse().unwrap()).len(), 1, "{refused}");
        }
        for fine in ["10.42.0.7", "192.0.2.1", "fd00::1", "2001:db8::1"] {
            assert!(not_endpoint(fine.parse().unwrap()).is_empty(), "{fine}");
        }
        let texts = |kind, address| -> Vec<String> {
            slice_address(kind, address, "a", 0).iter().map(ToString::to_string).collect()
        };
        assert_eq!(texts("IPv4", "fd00::1"), ["a: Invalid value: \"fd00::1\": must be an IPv4 address"]);
        assert!(texts("IPv4", "::ffff:127.0.0.1")[0].contains("loopback"));
        assert!(texts("IPv6", "::ffff:127.0.0.1")[0].contains("IPv4-mapped"));
        assert!(texts("FQDN", "localhost")[0].contains("two segments") && texts("FQDN", "a.example").is_empty());
    }
}
