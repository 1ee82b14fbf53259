//! `spec.os`, and the fields that only one operating system has. Charts ship workloads for Windows beside those for Linux.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use super::each_container;
use crate::field::Field;

const WINDOWS_OPTIONS: &str = "securityContext.windowsOptions";
/// What only Linux has in a pod's spec or its security context.
const LINUX_POD: [&str; 15] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
    "hostUsers",
    "hostPID",
    "hostIPC",
    "shareProcessNamespace",
];
/// The same in a container's security context.
const LINUX_CONTAINER: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// `spec.os`.
pub(super) fn operating_system(spec: &Field, errors: &mut ErrorList) {
    let (os, name) = (spec.get("os"), spec.get("os.name"));
    let (of_pod, of_container, why): (&[&str], &[&str], _) = match name.text() {
        _ if !os.is_set() => return,
        "linux" => (&["windowsOptions"], &["windowsOptions"], "windows options cannot be set for a linux pod"),
        "windows" => (&LINUX_POD, &LINUX_CONTAINER, "cannot be set for a windows pod"),
        "" => return errors.push(name.required("")),
        _ => return errors.push(os.with(name.value).not_supported(&["linux", "windows"])),
    };
    let mut refuse = |holder: &Field, keys: &[&str]| {
        let context = holder.get("securityContext");
        let fields = keys.iter().flat_map(|key| [holder.get(key), context.get(key)]);
        errors.extend(fields.filter(Field::is_set).map(|field| field.forbidden(why)));
    };
    refuse(spec, of_pod);
    each_container(spec, &mut |container| refuse(container, of_container));
}

/// `windowsOptions` of a security context.
pub(super) fn windows_options(context: &Field, errors: &mut ErrorList) {
    context.each("windowsOptions", &mut |options| {
        options.each("gmsaCredentialSpecName", &mut |name| name.check(errors, names::dns1123_subdomain));
        for key in ["gmsaCredentialSpec", "runAsUserName"].into_iter().filter(|key| options.value[key] == "") {
            errors.push(options.get(key).invalid(format!("{key} cannot be an empty string")));
        }
        options.get("runAsUserName").check_set(errors, user_name_faults);
    });
}

/// What is wrong with `USER` or `DOMAIN\USER`.
fn user_name_faults(name: &str) -> Vec<String> {
    const RESERVED: &str = r#""/\:;|=,+*?<>@[]"#;
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    if name.contains(|c: char| c.is_ascii_control()) {
        return vec!["runAsUserName cannot contain control characters".to_owned()];
    }
    if user.contains('\\') {
        return vec!["runAsUserName cannot contain more than one backslash".to_owned()];
    }
    let reserved = format!("User cannot contain the following characters: {RESERVED}");
    let faults = [
        (domain.is_some_and(|domain| domain.len() > 255), "Domain length must be under 256 characters"),
        (!domain.is_none_or(is_windows_domain), "Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > 104, "User length must not be longer than 104 characters"),
        (!user.is_empty() && user.trim_matches(['.', ' ']).is_empty(), "User cannot contain only periods or spaces"),
        (user.contains(|c: char| RESERVED.contains(c)), reserved.as_str()),
    ];
    faults.iter().filter(|(applies, _)| *applies).map(|(_, text)| format!("runAsUserName's {text}")).collect()
}

fn is_windows_domain(name: &str) -> bool {
    let is_netbios = (1..=15).contains(&name.chars().count())
        && !name.starts_with('.')
        && !name.contains(['/', ':', '*', '?', '"', '<', '>', '|']);
    is_netbios || name.to_ascii_lowercase().split('.').all(|label| names::dns1123_label(label).is_empty())
}

/// All containers are processes of a Windows host, on its network, or none is.
pub(super) fn host_processes(spec: &Field, errors: &mut ErrorList) {
    let of_pod = spec.get(WINDOWS_OPTIONS).value["hostProcess"].as_bool();
    let (mut any, mut all) = (false, true);
    each_container(spec, &mut |container| {
        let options = container.get(WINDOWS_OPTIONS);
        let own = options.get("hostProcess");
        if let Some(of_pod) = of_pod.filter(|of_pod| own.is_set() && own.truth() != *of_pod) {
            errors.push(
                own.invalid(format!("pod hostProcess value must be identical if both are specified, was {of_pod}")),
            );
        }
        let is_host = own.value.as_bool().or(of_pod).unwrap_or(false);
        (any, all) = (any || is_host, all && is_host);
    });
    if any && !all {
        let why = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(FieldError::invalid(spec.to_string(), "", why));
    }
    if any && !spec.get("hostNetwork").truth() {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(format!("{spec}.hostNetwork"), false, why));
    }
}
