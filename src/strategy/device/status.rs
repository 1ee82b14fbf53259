//! The status of a ResourceClaim: its allocation, its consumers, and what drivers report of the devices.

use std::collections::HashSet;

use coracle_apimachinery::device_claim::{MAX_CONSUMERS, MAX_DEVICES};
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use ipnet::IpNet;
use serde_json::Value;

use super::{ITEMS_MAX, admin_access, configuration, items, opaque_object, pool_name, request_reference};
use crate::Context;
use crate::field::Field;
use crate::selector::node_selector;
use crate::value::list;
use crate::volume::source::driver_name;

const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;

type DeviceId<'a> = [&'a str; 3];

fn device_id(device: &Value) -> DeviceId<'_> {
    ["driver", "pool", "device"].map(|key| device[key].as_str().unwrap_or_default())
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

pub(super) fn validate(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = Field::new(&new["status"], "status");
    let (allocation, before) = (status.get("allocation"), &old["status"]["allocation"]);
    let reserved = status.get("reservedFor");
    consumers(&reserved, &mut errors);
    devices(&status.get("devices"), &allocated(new), &mut errors);
    let known: HashSet<Option<&str>> = list(old, "/status/reservedFor").iter().map(|one| one["uid"].as_str()).collect();
    if !reserved.is_empty() && !allocation.is_set() {
        errors.push(reserved.forbidden("may not be specified when `allocated` is not set"));
    } else if !new["metadata"]["deletionTimestamp"].is_null()
        && reserved.list().iter().any(|one| !known.contains(&one["uid"].as_str()))
    {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.push(reserved.forbidden(why));
    }
    if allocation.is_set() && before.is_null() {
        new_allocation(context, list(new, "/spec/devices/requests"), &allocation, &mut errors);
    } else if allocation.is_set() && allocation.value != before {
        errors.push(allocation.invalid("field is immutable"));
    }
    errors
}

fn consumers(reserved: &Field, errors: &mut ErrorList) {
    if reserved.list().len() > MAX_CONSUMERS {
        return errors.push(FieldError::too_many(reserved.to_string(), reserved.list().len(), MAX_CONSUMERS));
    }
    let mut seen = HashSet::new();
    for consumer in reserved.items() {
        for field in ["resource", "name", "uid"].map(|key| consumer.get(key)).iter().filter(|field| field.is_empty()) {
            errors.push(field.required(""));
        }
        if !seen.insert(consumer.value["uid"].as_str()) {
            errors.push(consumer.with(&consumer.value["uid"]).duplicate());
        }
    }
}

fn new_allocation(context: &Context<'_>, requests: &[Value], allocation: &Field, errors: &mut ErrorList) {
    let results = allocation.get("devices.results");
    let admin = results.items().position(|result| result.get("adminAccess").truth());
    errors.extend(admin_access(context, &results.to_string(), admin));
    items(&results, MAX_DEVICES, errors, &|result, errors| {
        request_reference(requests, &result.get("request"), errors);
        device_names(result, errors);
    });
    // Those of the claim and those of its classes.
    items(&allocation.get("devices.config"), 2 * ITEMS_MAX, errors, &|entry, errors| {
        entry.get("source").check_required_one_of(errors, &["FromClaim", "FromClass"]);
        items(&entry.get("requests"), ITEMS_MAX, errors, &|name, errors| request_reference(requests, name, errors));
        configuration(entry, errors);
    });
    if allocation.get("nodeSelector").is_set() {
        errors.extend(node_selector(&allocation.get("nodeSelector")));
    }
}

fn device_names(device: &Field, errors: &mut ErrorList) {
    driver_name(&device.get("driver"), errors);
    pool_name(&device.get("pool"), errors);
    device.get("device").check(errors, names::dns1123_label);
}

fn devices(devices: &Field, allocated: &HashSet<DeviceId<'_>>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for device in devices.items() {
        device_names(&device, errors);
        let id = device_id(device.value);
        if !allocated.contains(&id) {
            errors.push(FieldError::invalid(
                device.to_string(),
                id.join("/"),
                "must be an allocated device in the claim",
            ));
        } else if !seen.insert(id) {
            errors.push(FieldError::duplicate(device.to_string(), id.join("/")));
        }
        items(&device.get("conditions"), CONDITIONS_MAX, errors, &|condition, errors| {
            condition.get("type").check_required(errors, names::qualified_name);
            condition.get("status").check_required_one_of(errors, &["False", "True", "Unknown"]);
        });
        device.each("data", &mut |data| opaque_object(data, errors));
        for (name, most) in [("networkData.interfaceName", 256), ("networkData.hardwareAddress", 128)] {
            if device.get(name).text().len() > most {
                errors.push(FieldError::too_long(device.get(name).to_string(), most));
            }
        }
        items(&device.get("networkData.ips"), ADDRESSES_MAX, errors, &|address, errors| {
            if address.text().parse::<IpNet>().is_err() {
                errors.push(
                    address.invalid("must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)"),
                );
            }
        });
    }
}
