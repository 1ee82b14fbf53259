//! The status of a ResourceClaim: its allocation, its consumers, and what drivers report of the devices.

use std::collections::HashSet;

use coracle_apimachinery::device_claim::{MAX_CONSUMERS, MAX_DEVICES};
use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::names;
use ipnet::IpNet;
use serde_json::Value;

use super::errors::{Errors, fits};
use super::{ITEMS_MAX, claim, formats, slice, taint};
use crate::conditions;
use crate::field::Field;
use crate::gated::Gated;
use crate::selector::node_selector;
use crate::value::list;
use crate::volume::source::driver_name;

const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
/// What identifies a device, or a share of it.
const DEVICE_KEYS: [&str; 4] = ["driver", "pool", "device", "shareID"];

/// The fields that are still off upstream.
pub(super) const ALPHA: Gated = Gated::new("status", &["allocation.devices.results[].skipNodeOperations"]);

pub(super) type DeviceId<'a> = [&'a str; 4];

pub(super) fn device_id(device: &Value) -> DeviceId<'_> {
    DEVICE_KEYS.map(|key| device[key].as_str().unwrap_or_default())
}

fn allocated(claim: &Value) -> HashSet<DeviceId<'_>> {
    list(claim, "/status/allocation/devices/results").iter().map(device_id).collect()
}

/// Whoever deallocates a device need not know that its driver has reported on it.
pub(super) fn drop_deallocated(new: &mut Value, old: &Value) {
    let (before, after) = (allocated(old), allocated(new));
    let is_kept = |device: &&Value| after.contains(&device_id(device)) || !before.contains(&device_id(device));
    let kept: Vec<Value> = list(new, "/status/devices").iter().filter(is_kept).cloned().collect();
    if let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) {
        match kept.is_empty() {
            true => status.remove("devices"),
            false => status.insert("devices".to_owned(), kept.into()),
        };
    }
}

pub(super) fn validate(new: &Value, old: &Value, errors: &mut Errors) {
    let status = Field::new(&new["status"], "status");
    let (allocation, before) = (status.get("allocation"), &old["status"]["allocation"]);
    let (reserved, allocated) = (status.get("reservedFor"), allocated(new));
    if allocation.is_set() && !before.is_null() && allocation.value != before {
        errors.declared.push(FieldError::invalid(allocation.to_string(), (), "field cannot be modified once set"));
    }
    errors.map(&reserved, MAX_CONSUMERS, "resource.ResourceClaimConsumerReference", &["uid"], &consumer);
    errors.map(&status.get("devices"), usize::MAX, "resource.AllocatedDeviceStatus", &DEVICE_KEYS, &|one, errors| {
        device(one, &allocated, errors)
    });
    let known: HashSet<Option<&str>> = list(old, "/status/reservedFor").iter().map(|one| one["uid"].as_str()).collect();
    if !reserved.is_empty() && !allocation.is_set() {
        errors.written.push(reserved.forbidden("may not be specified when `allocated` is not set"));
    } else if !new["metadata"]["deletionTimestamp"].is_null()
        && reserved.list().iter().any(|one| !known.contains(&one["uid"].as_str()))
    {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.written.push(reserved.forbidden(why));
    }
    if allocation.is_set() && before.is_null() {
        new_allocation(list(new, "/spec/devices/requests"), &allocation, errors);
    }
}

/// The rules that earlier releases lacked.
pub(super) fn stricter(new: &Value) -> ErrorList {
    let status = Field::new(&new["status"], "status");
    Errors::of(|errors| {
        status.each("devices[].conditions", &mut |list| errors.written.extend(conditions::validate(list)));
        status.each("devices[].networkData.ips[]", &mut |address| {
            let canonical = address.text().parse::<IpNet>().ok().map(canonical).filter(|text| text != address.text());
            let error = |text: String| address.invalid(format!("must be in canonical form ({})", quote(&text)));
            errors.written.extend(canonical.map(error));
        });
        status.each("allocation.devices.results[].tolerations", &mut |list| taint::tolerations(list, errors));
    })
}

/// Whether an error is about a part of a condition that every release checks.
fn is_basic(error: &FieldError) -> bool {
    error.field.ends_with(".type") || error.field.ends_with(".status")
}

fn canonical(address: IpNet) -> String {
    let ip = address.addr().to_canonical();
    let mapped_bits = if ip == address.addr() { 0 } else { 96 };
    format!("{ip}/{}", address.prefix_len().saturating_sub(mapped_bits))
}

fn consumer(consumer: &Field, errors: &mut Errors) {
    for field in ["resource", "name", "uid"].map(|key| consumer.get(key)).iter().filter(|field| field.is_empty()) {
        errors.written.push(field.required(""));
    }
}

fn new_allocation(requests: &[Value], allocation: &Field, errors: &mut Errors) {
    errors.items(&allocation.get("devices.results"), MAX_DEVICES, &|result, errors| {
        claim::reference(requests, &result.get("request"), &mut errors.written);
        formats::declared_driver(&result.get("driver"), &mut errors.declared);
        formats::declared_pool(&result.get("pool"), &mut errors.declared);
        result.get("device").check(&mut errors.written, names::dns1123_label);
        slice::binding_conditions(result, errors);
        formats::declared_share(&result.get("shareID"), &mut errors.declared);
    });
    // Those of the claim and those of its classes.
    errors.items(&allocation.get("devices.config"), 2 * ITEMS_MAX, &|entry, errors| {
        entry.get("source").check_required_one_of(&mut errors.declared, &["FromClaim", "FromClass"]);
        claim::references(requests, entry, errors);
        claim::configuration(entry, errors);
    });
    allocation.each("nodeSelector", &mut |selector| errors.written.extend(node_selector(selector)));
}

fn device(device: &Field, allocated: &HashSet<DeviceId<'_>>, errors: &mut Errors) {
    driver_name(&device.get("driver"), &mut errors.written);
    formats::pool(&device.get("pool"), &mut errors.written);
    device.get("device").check(&mut errors.written, names::dns1123_label);
    formats::declared_share(&device.get("shareID"), &mut errors.declared);
    let id = device_id(device.value);
    if !allocated.contains(&id) {
        let [driver, pool, name, share] = id.map(Value::from);
        let value = Some(format!(r#"{{"Driver":{driver},"Pool":{pool},"Device":{name},"ShareID":{share}}}"#));
        let why = "must be an allocated device in the claim";
        errors.written.push(FieldError { value, ..FieldError::invalid_without_value(device.to_string(), why) });
    }
    let list = device.get("conditions");
    fits(&list, CONDITIONS_MAX, &mut errors.written);
    errors.written.extend(conditions::validate(&list).into_iter().filter(is_basic));
    device.each("data", &mut |data| claim::opaque_object(data, &mut errors.written));
    network(&device.get("networkData"), errors);
}

fn network(data: &Field, errors: &mut Errors) {
    let length = |name: &str, most: usize| {
        let text = data.get(name);
        (text.text().len() > most).then(|| FieldError::too_long(text.to_string(), most))
    };
    errors.declared.extend(length("interfaceName", 256));
    errors.set(&data.get("ips"), ADDRESSES_MAX, &|address, errors| {
        if address.text().parse::<IpNet>().is_err() {
            let why = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
            errors.written.push(address.invalid(why));
        }
    });
    errors.declared.extend(length("hardwareAddress", 128));
}
