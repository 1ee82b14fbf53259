//! Kinds of volumes, of pods and of PersistentVolumes: one table says what each of them needs.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use crate::field::Field;

/// A kind of volume.
pub struct Source {
    /// Its field in a volume.
    name: &'static str,
    /// Fields that must not be empty.
    required: &'static [&'static str],
    more: Rule,
}

/// Further rules. `persistent`: of a PersistentVolume, whose secrets lie in any namespace.
type Rule = fn(source: &Field, persistent: bool, errors: &mut ErrorList);

/// A kind that needs these fields.
pub const fn needs(name: &'static str, required: &'static [&'static str]) -> Source {
    Source { name, required, more: |_, _, _| {} }
}

/// A kind with further rules.
pub const fn also(name: &'static str, required: &'static [&'static str], more: Rule) -> Source {
    Source { name, required, more }
}

/// What pods and PersistentVolumes share.
const COMMON: &[Source] = &[
    also("hostPath", &[], host_path),
    also("gcePersistentDisk", &["pdName"], partition),
    also("awsElasticBlockStore", &["volumeID"], partition),
    also("nfs", &["server", "path"], |source, _, errors| {
        let path = source.get("path");
        if !path.text().starts_with('/') {
            errors.push(path.invalid("must be an absolute path"));
        }
    }),
    also("iscsi", &["targetPortal", "iqn"], iscsi),
    also("glusterfs", &["endpoints", "path"], |source, _, errors| {
        let namespace = source.get("endpointsNamespace");
        if namespace.is_set() {
            namespace.check(errors, names::dns1123_label);
        }
    }),
    also("flocker", &[], flocker),
    needs("rbd", &["monitors", "image"]),
    also("cinder", &["volumeID"], secret_reference),
    needs("cephfs", &["monitors"]),
    also("quobyte", &["volume"], quobyte),
    also("fc", &[], fibre_channel),
    also("flexVolume", &["driver"], |source, _, errors| {
        for (key, option) in source.get("options").entries() {
            let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
            if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
                let why = "kubernetes.io and k8s.io namespaces are reserved";
                errors.push(FieldError::invalid(option.to_string(), key, why));
            }
        }
    }),
    also("azureFile", &["secretName", "shareName"], |source, _, errors| {
        let namespace = source.get("secretNamespace");
        if namespace.is_set() && namespace.is_empty() {
            errors.push(namespace.required(""));
        }
    }),
    needs("vsphereVolume", &["volumePath"]),
    needs("photonPersistentDisk", &["pdID"]),
    needs("portworxVolume", &["volumeID"]),
    also("azureDisk", &["diskName", "diskURI"], azure_disk),
    also("storageos", &["volumeName"], |source, persistent, errors| {
        source.get("volumeName").check_set(errors, names::dns1123_label);
        source.get("volumeNamespace").check_set(errors, names::dns1123_label);
        secret_reference(source, persistent, errors);
    }),
    needs("scaleIO", &["gateway", "system", "volumeName"]),
    also("csi", &[], csi),
];

/// The kinds that a pod's volume or a PersistentVolume may be.
pub struct Kinds {
    /// Those that the other has not.
    pub own: &'static [Source],
    /// The names of all. Of several sources the first in this order counts, and the others are refused.
    pub order: &'static str,
    pub persistent: bool,
}

/// Checks that a volume has exactly one source, and that source.
pub fn check(volume: &Field, kinds: &Kinds, errors: &mut ErrorList) {
    let present = kinds.order.split(' ').filter(|name| !volume.value[*name].is_null());
    let mut present = present.filter_map(|name| kinds.own.iter().chain(COMMON).find(|kind| kind.name == name));
    let Some(kind) = present.next() else { return errors.push(volume.required("must specify a volume type")) };
    // Upstream's errors spell three of the names differently.
    let shown = if kind.name == "gcePersistentDisk" { "persistentDisk" } else { kind.name };
    let source = volume.get(shown).with(&volume.value[kind.name]);
    let missing = kind.required.iter().map(|name| source.get(name)).filter(Field::is_empty);
    errors.extend(missing.map(|field| field.required("")));
    (kind.more)(&source, kinds.persistent, errors);
    for other in present {
        let shown = match other.name {
            "cephfs" => "cephFS",
            "downwardAPI" => "downwarAPI",
            name => name,
        };
        errors.push(volume.get(shown).forbidden("may not specify more than 1 volume type"));
    }
}

const HOST_PATH_TYPES: [&str; 8] =
    ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

fn host_path(source: &Field, _: bool, errors: &mut ErrorList) {
    let path = source.get("path");
    if path.is_empty() {
        errors.push(path.required(""));
        return;
    }
    no_backsteps(&path, errors);
    source.get("type").check_one_of(errors, &HOST_PATH_TYPES);
}

/// Refuses a path that climbs.
pub fn no_backsteps(path: &Field, errors: &mut ErrorList) {
    if path.text().split('/').any(|part| part == "..") {
        errors.push(path.invalid("must not contain '..'"));
    }
}

fn partition(source: &Field, _: bool, errors: &mut ErrorList) {
    byte(&source.get("partition"), "must be between 1 and 255, inclusive", errors);
}

fn byte(number: &Field, text: &str, errors: &mut ErrorList) {
    if !(0..=255).contains(&number.int().unwrap_or(0)) {
        errors.push(number.invalid(text));
    }
}

const UNIT: &str = "must be between 0 and 255, inclusive";

fn iscsi(source: &Field, persistent: bool, errors: &mut ErrorList) {
    let name = source.get("iqn");
    if !name.is_empty() {
        iscsi_name(&name, persistent, errors);
    }
    byte(&source.get("lun"), UNIT, errors);
    let secret = source.get("secretRef");
    if !secret.is_set() && ["chapAuthDiscovery", "chapAuthSession"].iter().any(|key| source.get(key).truth()) {
        errors.push(secret.required(""));
    }
    if persistent && secret.is_set() && secret.get("name").is_empty() {
        errors.push(secret.get("name").required(""));
    }
    source.each("initiatorName", &mut |name| {
        iscsi_name(&source.get("initiatorname").with(name.value), persistent, errors)
    });
}

/// The name of a target or an initiator (RFC 3720, 3.2.6.3).
fn iscsi_name(name: &Field, persistent: bool, errors: &mut ErrorList) {
    let form = match name.text().get(..3) {
        Some("iqn") => r"iqn\.\d{4}-\d{2}\.[-.0-9A-Za-z]+:[^,;*&$|\s]+$",
        Some("eui") => "^eui.[0-9A-Za-z]{16}$",
        Some("naa") => "^naa.[0-9A-Za-z]{32}$",
        _ if persistent => return errors.push(name.invalid("must be valid format")),
        _ => return errors.push(name.invalid("must be valid format starting with iqn, eui, or naa")),
    };
    if !name.matches(form) {
        errors.push(name.invalid("must be valid format"));
    }
}

fn flocker(source: &Field, _: bool, errors: &mut ErrorList) {
    let (name, id) = (source.get("datasetName"), source.get("datasetUUID"));
    if name.is_empty() && id.is_empty() {
        errors.push(source.required("one of datasetName and datasetUUID is required"));
    }
    if !name.is_empty() && !id.is_empty() {
        let why = "datasetName and datasetUUID can not be specified simultaneously";
        errors.push(FieldError::invalid(source.to_string(), "resource", why));
    }
    if name.text().contains('/') {
        errors.push(name.invalid("must not contain '/'"));
    }
}

fn quobyte(source: &Field, _: bool, errors: &mut ErrorList) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = source.get("registry");
    if registry.is_empty() {
        errors.push(registry.required(PAIRS));
    } else if source.get("tenant").text().len() >= 65 {
        errors.push(source.get("tenant").required("must be a UUID and may not exceed a length of 64 characters"));
    } else {
        let odd = registry.text().split(',').filter(|pair| !pair.contains(':'));
        errors.extend(odd.map(|_| registry.invalid(PAIRS)));
    }
}

fn fibre_channel(source: &Field, _: bool, errors: &mut ErrorList) {
    let (targets, ids, unit) = (source.get("targetWWNs"), source.get("wwids"), source.get("lun"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => errors.push(targets.required("must specify either targetWWNs or wwids, but not both")),
        (false, false) => errors.push(targets.invalid("targetWWNs and wwids can not be specified simultaneously")),
        _ => {}
    }
    if !targets.is_empty() {
        if unit.is_set() {
            byte(&unit, UNIT, errors);
        } else {
            errors.push(unit.required("lun is required if targetWWNs is specified"));
        }
    }
}

fn azure_disk(source: &Field, _: bool, errors: &mut ErrorList) {
    source.get("cachingMode").check_one_of(errors, &["None", "ReadOnly", "ReadWrite"]);
    let (kind, address) = (source.get("kind"), source.get("diskURI"));
    kind.check_one_of(errors, &["Dedicated", "Managed", "Shared"]);
    let (prefix, form) = match kind.text() {
        "Managed" => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    if kind.is_set() && !address.text().starts_with(prefix) {
        errors.push(address.not_supported(&[form]));
    }
}

fn secret_reference(source: &Field, persistent: bool, errors: &mut ErrorList) {
    let secret = source.get("secretRef");
    let keys: &[&str] = if persistent { &["name", "namespace"] } else { &["name"] };
    for key in keys.iter().filter(|key| secret.is_set() && secret.get(key).is_empty()) {
        errors.push(secret.get(key).required(""));
    }
}

/// The name of a CSI driver: case does not count.
pub fn driver_name(driver: &Field, errors: &mut ErrorList) {
    if driver.is_empty() {
        errors.push(driver.required(""));
        return;
    }
    if driver.text().len() > 63 {
        errors.push(FieldError::too_long(driver.to_string(), 63));
    }
    driver.check(errors, |name| names::dns1123_subdomain(&name.to_lowercase()));
}

fn csi(source: &Field, persistent: bool, errors: &mut ErrorList) {
    driver_name(&source.get("driver"), errors);
    if !persistent {
        let secret = source.get("nodePublishSecretRef");
        if secret.is_set() {
            secret.get("name").check_required(errors, names::dns1123_subdomain);
        }
        return;
    }
    let handle = source.get("volumeHandle");
    if handle.is_empty() {
        errors.push(handle.required(""));
    }
    for key in
        ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"]
    {
        let secret = source.get(key);
        if secret.is_set() {
            secret.get("name").check_required(errors, names::dns1123_subdomain);
            secret.get("namespace").check_required(errors, names::dns1123_label);
        }
    }
}
