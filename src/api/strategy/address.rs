//! IPAddresses and ServiceCIDRs: which addresses Services may have, and which they do have.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::field::{Field, TextRule};
use super::value::list;
use super::{Context, NameRule, Strategy, declarative, fixed};
pub use coracle_apimachinery::address::{parse_ip, parse_range};
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;

const IMMUTABLE: &str = "field is immutable";

/// IPAddresses: named by the address.
pub static ADDRESS: Strategy = Strategy {
    validate_create: |_, new| parent(&new["spec"]["parentRef"]),
    validate_update: |context, new, old| fixed::changes(context, new, &without_empty_group(old)),
    names: NameRule::Address,
    ..Strategy::DEFAULT
};

/// The allocator of Services stores an empty group, which decoding removes from every update.
fn without_empty_group(address: &Value) -> Value {
    let mut address = address.clone();
    if let Some(parent) = address.pointer_mut("/spec/parentRef").and_then(Value::as_object_mut) {
        parent.retain(|key, value| key != "group" || value.as_str() != Some(""));
    }
    address
}

fn parent(parent: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    if !parent.is_object() {
        errors.push(FieldError::required("spec.parentRef", ""));
        return errors;
    }
    let group = text_at(parent, "/group");
    if !group.is_empty() {
        let faults = names::dns1123_subdomain(group).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid("spec.parentRef.group", group, why)));
    }
    for (key, required) in [("resource", true), ("name", true), ("namespace", false)] {
        let (value, field) = (text_at(parent, &format!("/{key}")), format!("spec.parentRef.{key}"));
        if value.is_empty() {
            if required {
                errors.push(FieldError::required(field, ""));
            }
            continue;
        }
        let faults = names::path_segment(value, false).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(field.clone(), value, why)));
    }
    declarative::missing_last(errors, &["parentRef.resource", "parentRef.name"])
}

/// ServiceCIDRs: one range, or one of each family; a second one may be added later.
pub static RANGE: Strategy = Strategy {
    status_keeps_metadata: true,
    validate_create: |_, new| ranges(new),
    validate_update: |context: &Context<'_>, new, old| {
        if !context.subresource.is_empty() {
            return ErrorList::new();
        }
        let (now, before) = (list(new, "/spec/cidrs"), list(old, "/spec/cidrs"));
        let changed = |i: &usize| now[*i] != before[*i];
        let fault = |i: usize| FieldError::invalid(format!("spec.cidrs[{i}]"), now[i].clone(), IMMUTABLE);
        if now.len() == before.len() {
            return (0..now.len()).filter(changed).map(fault).collect();
        }
        if before.len() == 1 && now.len() == 2 {
            let mut errors: ErrorList = (0..1).filter(changed).map(fault).collect();
            errors.extend(ranges(new));
            return errors;
        }
        ErrorList::from([FieldError::invalid("spec.cidrs", now.to_vec(), IMMUTABLE)])
    },
    ..Strategy::DEFAULT
};

fn ranges(object: &Value) -> ErrorList {
    let cidrs = list(object, "/spec/cidrs");
    match cidrs.len() {
        0 => return ErrorList::from([FieldError::required("spec.cidrs", "at least one CIDR required")]),
        1 | 2 => {}
        _ => {
            let why = "may only hold up to 2 values";
            return ErrorList::from([FieldError::invalid("spec.cidrs", object["spec"].clone(), why)]);
        }
    }
    let mut errors = ErrorList::new();
    let texts: Vec<&str> = cidrs.iter().map(|cidr| cidr.as_str().unwrap_or_default()).collect();
    for (i, cidr) in texts.iter().enumerate() {
        if let Some(why) = range_fault(cidr) {
            errors.push(FieldError::invalid(format!("spec.cidrs[{i}]"), *cidr, why));
        }
    }
    let six = |cidr: &&str| cidr.parse::<IpNet>().ok().map(|net| net.addr().is_ipv6());
    if let [one, other] = texts.as_slice()
        && six(one).is_some()
        && six(one) == six(other)
    {
        let why = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.push(FieldError::invalid("spec.cidrs", cidrs.to_vec(), why));
    }
    errors
}

/// What is wrong with a range, by upstream's present rules.
fn range_fault(cidr: &str) -> Option<String> {
    let Some(net) = parse_range(cidr) else {
        return Some(NO_RANGE.to_owned());
    };
    let canonical = || (net.to_string() != cidr).then(|| format!("must be in canonical form (\"{net}\")"));
    ambiguous_range(cidr).pop().or_else(canonical)
}

/// Upstream's refusal of a malformed address.
pub const NO_ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
/// Upstream's refusal of a malformed range.
pub const NO_RANGE: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// What is wrong with an address in an older field.
pub fn ip_faults(text: &str) -> Vec<String> {
    if parse_ip(text).is_some() { Vec::new() } else { vec![NO_ADDRESS.to_owned()] }
}

/// What is wrong with a range in an older field.
pub fn range_faults(text: &str) -> Vec<String> {
    if parse_range(text).is_some() { Vec::new() } else { vec![NO_RANGE.to_owned()] }
}

/// Why programs would read a valid address of an older field differently (KEP-4858).
pub fn ambiguous_ip(text: &str) -> Vec<String> {
    match text.parse::<IpAddr>() {
        Ok(ip) if mapped(ip) => vec!["must not be an IPv4-mapped IPv6 address".to_owned()],
        Err(_) if parse_ip(text).is_some() => vec!["must not have leading 0s".to_owned()],
        _ => Vec::new(),
    }
}

/// The same for a range.
pub fn ambiguous_range(text: &str) -> Vec<String> {
    let (Some(range), Some((ip, bits))) = (parse_range(text), text.split_once('/')) else { return Vec::new() };
    let why = if ip.parse::<IpAddr>().is_err() || (bits.len() > 1 && bits.starts_with('0')) {
        "must not have leading 0s in IP or prefix length"
    } else if mapped(range.addr()) {
        "must not have an IPv4-mapped IPv6 address"
    } else if range != range.trunc() {
        "must not have bits set beyond the prefix length"
    } else {
        return Vec::new();
    };
    vec![why.to_owned()]
}

/// Why a text that [`IpAddr`] does not parse is refused.
pub fn unparsed(text: &str) -> String {
    ambiguous_ip(text).pop().unwrap_or_else(|| NO_ADDRESS.to_owned())
}

/// The [stricter](crate::stricter) rule for the texts at these paths of an object. Those that `old` has at any of them may stay.
pub fn check_new(new: &Value, old: Option<&Value>, paths: &[&str], rule: TextRule) -> ErrorList {
    let stored = LazyCell::new(|| texts_at(old, paths));
    let mut errors = ErrorList::new();
    for path in paths {
        Field::new(new, "").each(path, &mut |field| {
            if !rule(field.text()).is_empty() && !stored.contains(field.text()) {
                field.check(&mut errors, rule);
            }
        });
    }
    errors
}

/// The texts at these paths of an object, if there is one.
pub(crate) fn texts_at<'v>(object: Option<&'v Value>, paths: &[&str]) -> HashSet<&'v str> {
    let mut texts = HashSet::new();
    if let Some(object) = object {
        for path in paths {
            Field::new(object, "").each(path, &mut |field| _ = texts.insert(field.text()));
        }
    }
    texts
}

fn mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some())
}

/// What is wrong with an address that is a name.
pub fn address_faults(name: &str) -> Vec<String> {
    let Ok(ip) = name.parse::<IpAddr>() else {
        return vec![unparsed(name)];
    };
    if mapped(ip) {
        return ambiguous_ip(name);
    }
    if ip.to_string() != name {
        return vec![format!("must be in canonical form (\"{ip}\")")];
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn addresses_are_written_in_one_way_only() {
        assert!(address_faults("fe80::42:1dff:fe84:f9e2").is_empty() && address_faults("10.0.0.1").is_empty());
        assert_eq!(address_faults("FE80::1"), ["must be in canonical form (\"fe80::1\")"]);
        assert_eq!(address_faults("10.0.0.01"), ["must not have leading 0s"]);
        assert_eq!(address_faults("10.0.0"), [NO_ADDRESS]);
        assert_eq!((parse_ip("010.0.0.1"), parse_ip("10.0.0")), ("10.0.0.1".parse().ok(), None));
        assert!(range_faults("10.0.0.1/24").is_empty() && range_faults("10.0.0.0/+8").len() == 1);
        assert_eq!(address_faults("::ffff:1.2.3.4"), ["must not be an IPv4-mapped IPv6 address"]);
    }

    #[test]
    fn ranges_are_one_of_each_family() {
        let fault = |cidrs: Value| texts(&ranges(&json!({"spec": {"cidrs": cidrs}})));
        assert!(fault(json!(["10.0.0.0/24", "fd00::/112"])).is_empty());
        assert_eq!(fault(json!([])), ["spec.cidrs: Required value: at least one CIDR required"]);
        assert!(fault(json!(["10.0.0.1/24"]))[0].ends_with("must not have bits set beyond the prefix length"));
        assert!(fault(json!(["10.0.0.0/24", "10.1.0.0/24"]))[0].contains("no more than one IP for each IP family"));
    }

    #[test]
    fn an_address_says_whose_it_is() {
        assert_eq!(texts(&parent(&Value::Null)), ["spec.parentRef: Required value"]);
        let errors = parent(&json!({"resource": "a/b"}));
        assert_eq!(texts(&errors)[1], "spec.parentRef.name: Required value");
        assert!(texts(&errors)[0].contains("may not contain '/'"));
    }

    #[test]
    fn ambiguous_addresses_and_ranges_are_errors_unless_they_are_stored() {
        for (rule, text, expected) in [
            (ambiguous_ip as TextRule, "FD00::1", ""),
            (ambiguous_ip, "malformed", ""),
            (ambiguous_ip, "010.0.0.1", "must not have leading 0s"),
            (ambiguous_ip, "::ffff:10.0.0.1", "must not be an IPv4-mapped IPv6 address"),
            (ambiguous_range, "0.0.0.0/0", ""),
            (ambiguous_range, "010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            (ambiguous_range, "10.0.0.0/08", "must not have leading 0s in IP or prefix length"),
            (ambiguous_range, "::ffff:10.0.0.0/104", "must not have an IPv4-mapped IPv6 address"),
            (ambiguous_range, "10.0.0.1/8", "must not have bits set beyond the prefix length"),
        ] {
            let (new, old) = (json!({"a": [text]}), json!({"b": text}));
            let errors = check_new(&new, None, &["a[]", "b"], rule);
            assert_eq!(errors.first().map_or("", |error| error.detail.as_str()), expected, "{text}");
            assert!(check_new(&new, Some(&old), &["a[]", "b"], rule).is_empty(), "{text}");
        }
    }
}
