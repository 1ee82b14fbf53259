//! Security contexts of pods and containers, and the profiles they name.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::volume::descending_path;
use crate::field::Field;
use crate::internal;

const PROFILE_TYPES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
const PROFILE_MAX: usize = 4095;
/// Kernel settings of the pod's IPC namespace, besides those that begin with `fs.mqueue.`.
const IPC_SYSCTLS: [&str; 8] = [
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
];

pub(super) fn check_id(id: &Field, errors: &mut ErrorList) {
    if id.int().is_some_and(|number| !(0..=i64::from(i32::MAX)).contains(&number)) {
        errors.push(id.invalid("must be between 0 and 2147483647, inclusive"));
    }
}

/// `spec.securityContext`.
pub(super) fn pod(spec: &Field, errors: &mut ErrorList) {
    let context = spec.get("securityContext");
    ["fsGroup", "runAsUser", "runAsGroup"].iter().for_each(|key| check_id(&context.get(key), errors));
    context.get("supplementalGroups").items().for_each(|id| check_id(&id, errors));
    sysctls(spec, &context.get("sysctls"), errors);
    context.get("fsGroupChangePolicy").check_one_of(errors, &["Always", "OnRootMismatch"]);
    seccomp(&context.get("seccompProfile"), errors);
    super::os::windows_options(&context, errors);
    app_armor(&context.get("appArmorProfile"), errors);
    context.get("supplementalGroupsPolicy").check_one_of(errors, &["Merge", "Strict"]);
    // `MountOption` means what no policy means: volumes that cannot be mounted with a label are relabelled.
    context.get("seLinuxChangePolicy").check_one_of(errors, &["MountOption", "Recursive"]);
    let shared = spec.get("shareProcessNamespace");
    if shared.truth() && spec.get("hostPID").truth() {
        errors.push(shared.invalid("ShareProcessNamespace and HostPID cannot both be enabled"));
    }
}

fn sysctls(spec: &Field, sysctls: &Field, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for sysctl in sysctls.items() {
        let name = sysctl.get("name");
        if name.is_empty() {
            errors.push(name.required(""));
        } else if !names::is_sysctl(name.text()) {
            let why = "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
            errors.push(name.invalid(why));
        } else if seen.contains(name.text()) {
            errors.push(name.duplicate());
        }
        seen.insert(name.text());
        let dotted = name.text().replace('/', ".");
        if spec.get("hostNetwork").truth() && dotted.starts_with("net.") {
            errors.push(name.invalid("may not be specified when 'hostNetwork' is true"));
        } else if spec.get("hostIPC").truth() && (IPC_SYSCTLS.contains(&&*dotted) || dotted.starts_with("fs.mqueue.")) {
            errors.push(name.invalid("may not be specified when 'hostIPC' is true"));
        }
    }
}

/// `securityContext` of a container. `host_users`: the pod has no user namespace of its own.
pub(super) fn container(context: &Field, host_users: bool, errors: &mut ErrorList) {
    check_id(&context.get("runAsUser"), errors);
    check_id(&context.get("runAsGroup"), errors);
    let mount = context.get("procMount");
    mount.check_one_of(errors, &["Default", "Unmasked"]);
    if host_users && mount.text() == "Unmasked" {
        errors.push(mount.invalid("`hostUsers` must be false to use `Unmasked`"));
    }
    seccomp(&context.get("seccompProfile"), errors);
    if context.get("allowPrivilegeEscalation").value == &Value::Bool(false) {
        const TEXT: &str = "cannot set `allowPrivilegeEscalation` to false and ";
        if context.get("privileged").truth() {
            errors.push(context.invalid(format!("{TEXT}`privileged` to true")));
        }
        if context.get("capabilities.add").list().iter().any(|capability| capability == "CAP_SYS_ADMIN") {
            errors.push(context.invalid(format!("{TEXT}`capabilities.Add` CAP_SYS_ADMIN")));
        }
    }
    super::os::windows_options(context, errors);
    app_armor(&context.get("appArmorProfile"), errors);
}

fn seccomp(profile: &Field, errors: &mut ErrorList) {
    if !profile.is_set() {
        return;
    }
    let (kind, own) = (profile.get("type"), profile.get("localhostProfile"));
    if kind.is_empty() {
        errors.push(kind.required("type is required when seccompProfile is set"));
    } else {
        kind.check_one_of(errors, &PROFILE_TYPES);
    }
    match (kind.text(), own.is_set()) {
        ("Localhost", false) => errors.push(own.required("must be set when seccomp type is Localhost")),
        ("Localhost", true) => descending_path(&own, errors),
        (_, true) => {
            let why = "can only be set when seccomp type is Localhost";
            errors.push(internal::shown_as("core.SeccompProfile", own.with(profile.value).invalid(why)));
        }
        (_, false) => {}
    }
}

fn app_armor(profile: &Field, errors: &mut ErrorList) {
    if !profile.is_set() {
        return;
    }
    let (kind, own) = (profile.get("type"), profile.get("localhostProfile"));
    match kind.text() {
        "Localhost" => {
            if own.text().trim() != own.text() {
                errors.push(own.invalid("must not be padded with whitespace"));
            } else if own.is_empty() {
                errors.push(own.required("must be set when AppArmor type is Localhost"));
            }
            if own.text().len() > PROFILE_MAX {
                errors.push(FieldError::too_long(own.to_string(), PROFILE_MAX));
            }
        }
        "RuntimeDefault" | "Unconfined" if own.is_set() => {
            errors.push(own.invalid("can only be set when AppArmor type is Localhost"));
        }
        "RuntimeDefault" | "Unconfined" => {}
        "" => errors.push(kind.required("type is required when appArmorProfile is set")),
        _ => errors.push(kind.not_supported(&PROFILE_TYPES)),
    }
}

/// What goes only without a user namespace of the pod's own. Upstream names two of the fields so.
pub(super) fn host_users(spec: &Field, errors: &mut ErrorList) {
    const WHY: &str = "when `hostUsers` is false";
    for (key, shown) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if spec.get(key).truth() {
            errors.push(FieldError::forbidden(format!("{spec}.{shown}"), WHY));
        }
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let devices = container.get("volumeDevices");
            if !devices.is_empty() {
                errors.push(devices.forbidden(WHY));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(check: impl Fn(&Field, &mut ErrorList), value: Value, path: &str) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&Field::new(&value, path), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn profiles_of_the_node_lie_in_their_folder() {
        let faults = |path: &str| texts(seccomp, json!({"type": "Localhost", "localhostProfile": path}), "p");
        assert!(faults("profiles/a..b.json").is_empty());
        assert_eq!(faults("../../x"), [r#"p.localhostProfile: Invalid value: "../../x": must not contain '..'"#]);
        assert_eq!(faults("/x"), [r#"p.localhostProfile: Invalid value: "/x": must be a relative path"#]);
    }

    #[test]
    fn a_user_namespace_excludes_the_hosts_and_alone_allows_an_unmasked_proc() {
        let spec =
            json!({"hostNetwork": true, "hostPID": true, "hostIPC": true, "containers": [{"volumeDevices": [{}]}]});
        let forbidden = |field: &str| format!("spec.{field}: Forbidden: when `hostUsers` is false");
        assert_eq!(
            texts(host_users, spec, "spec"),
            ["hostNetwork", "HostPID", "HostIPC", "containers[0].volumeDevices"].map(forbidden)
        );
        let unmasked = json!({"procMount": "Unmasked"});
        assert!(texts(|context, errors| container(context, false, errors), unmasked.clone(), "c").is_empty());
        assert_eq!(
            texts(|context, errors| container(context, true, errors), unmasked, "c"),
            ["c.procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`"]
        );
    }

    #[test]
    fn settings_of_the_hosts_namespaces_are_the_hosts() {
        let faults = |spec: Value| texts(pod, spec, "spec");
        let with = |name: &str| json!({"hostNetwork": true, "securityContext": {"sysctls": [{"name": name}]}});
        assert!(faults(with("kernel.shm_rmid_forced")).is_empty());
        assert!(
            faults(with("net/ipv4/tcp_syncookies"))[0].ends_with("may not be specified when 'hostNetwork' is true")
        );
        assert!(faults(with("a..b"))[0].contains("match regex"));
    }
}
