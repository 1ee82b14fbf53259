//! The complete OCI specification of a container: [`crate::spec`] with all that the built-in helper applies itself.

use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::{FILE, OciRuntime};
use crate::MountPropagation;
use crate::capabilities::CapabilitySet;
use crate::mount_flags::RESTRICTION_OPTIONS;
use crate::record::{self, ContainerRecord};
use crate::root_plan::{Bind, RootPlan};

const CGROUPS: &str = "/sys/fs/cgroup";

/// What the specification for libcontainer leaves out.
pub(crate) struct Additions<'a> {
    pub record: &'a ContainerRecord,
    pub plan: &'a RootPlan,
    pub seccomp: Option<&'a Value>,
    /// Lines for `devices.allow`.
    pub device_rules: Vec<String>,
    /// The lowest `oom_score_adj` that this process may set; runtimes fail on a lower one.
    pub min_oom_score_adj: i64,
}

/// Replaces the specification in `folder` by the complete one, and marks the container as one of `runtime`.
pub(crate) fn write(runtime: &OciRuntime, folder: &Path, spec: Value, additions: &Additions<'_>) -> io::Result<()> {
    let mut spec = complete(spec, additions);
    if runtime.is_gvisor() {
        spec["annotations"] = super::gvisor::annotations("container", &additions.record.sandbox);
    }
    save(runtime, folder, &spec)
}

pub(super) fn save(runtime: &OciRuntime, folder: &Path, spec: &Value) -> io::Result<()> {
    record::save(&folder.join("config.json"), spec)?;
    record::save(&folder.join(FILE), runtime)
}

/// See [`Additions::min_oom_score_adj`].
pub(crate) fn min_oom_score_adj(host: CapabilitySet) -> i64 {
    let own = || std::fs::read_to_string("/proc/self/oom_score_adj").ok()?.trim().parse().ok();
    if host.contains("SYS_RESOURCE") { -1000 } else { own().unwrap_or(0) }
}

fn complete(mut spec: Value, additions: &Additions<'_>) -> Value {
    let Additions { record, plan, .. } = additions;
    let privileged = record.config.linux.security_context.privileged;
    // Older runtimes refuse the numbers of later versions, none of whose fields are used.
    spec["ociVersion"] = json!("1.0.2");
    spec["root"]["readonly"] = json!(plan.readonly_root);
    complete_process(&mut spec["process"], additions);
    crate::cdi::hooks::add_to(&mut spec, &record.hooks);
    // The runtime mounts the cgroups of either version itself.
    let binds: Vec<&Bind> = plan.binds.iter().filter(|bind| !bind.restricted).collect();
    let mut mounts = spec["mounts"].as_array().cloned().unwrap_or_default();
    for mount in mounts.iter_mut().filter(|mount| mount["destination"] == CGROUPS) {
        let options = ["nosuid", "noexec", "nodev", "relatime", if privileged { "rw" } else { "ro" }];
        *mount = json!({"destination": CGROUPS, "type": "cgroup", "source": "cgroup", "options": options});
    }
    mounts.retain(|mount| binds.iter().all(|bind| mount["destination"] != bind.mount.container_path));
    spec["mounts"] = mounts.into_iter().chain(binds.iter().map(|bind| bind_mount(bind))).collect();

    let linux = &mut spec["linux"];
    linux["cgroupsPath"] = json!(format!("/{}", record.cgroup));
    let has = |propagation| binds.iter().any(|bind| bind.mount.propagation == propagation);
    linux["rootfsPropagation"] = json!(if has(MountPropagation::Bidirectional) { "rshared" } else { "rslave" });
    linux["maskedPaths"] = json!(plan.masked_paths);
    linux["readonlyPaths"] = json!(plan.readonly_paths);
    // Limits are in the cgroup already. Devices are not: runtimes replace those rules.
    let allowed = additions.device_rules.iter().filter(|_| !privileged).filter_map(|rule| device_rule(rule));
    let rules: Vec<Value> = [json!({"allow": privileged, "access": "rwm"})].into_iter().chain(allowed).collect();
    linux["resources"] = json!({"devices": rules});
    if let Some(profile) = additions.seccomp {
        linux["seccomp"] = profile.clone();
    }
    spec
}

fn complete_process(process: &mut Value, additions: &Additions<'_>) {
    let ContainerRecord { user, exec, config, .. } = additions.record;
    let names = CapabilitySet(exec.capabilities.bounding).names();
    process["user"] = json!({"uid": user.uid, "gid": user.gid, "additionalGids": user.groups});
    process["env"] = json!(exec.env);
    process["cwd"] = json!(crate::root_plan::clean(&exec.cwd));
    process["capabilities"] = json!({"bounding": names, "effective": names, "permitted": names});
    if let Some(wanted) = config.linux.resources.oom_score_adj {
        process["oomScoreAdj"] = json!(wanted.max(additions.min_oom_score_adj));
    }
    for (field, value) in [("apparmorProfile", &exec.apparmor), ("selinuxLabel", &exec.selinux)] {
        if let Some(value) = value {
            process[field] = json!(value);
        }
    }
}

fn bind_mount(Bind { mount, restrictions, .. }: &Bind) -> Value {
    let propagation = match mount.propagation {
        MountPropagation::Private => "rprivate",
        MountPropagation::HostToContainer => "rslave",
        MountPropagation::Bidirectional => "rshared",
    };
    let mut options = vec!["rbind", propagation, if mount.readonly { "ro" } else { "rw" }];
    options.extend(mount.recursive_read_only.then_some("rro"));
    options.extend(RESTRICTION_OPTIONS.iter().filter(|(_, flag)| restrictions & flag != 0).map(|(option, _)| *option));
    options.extend(crate::mount_options::known(&mount.options).map(|option| option.name));
    json!({"destination": mount.container_path, "type": "bind", "source": mount.host_path, "options": options})
}

/// From `c 136:* rwm`.
fn device_rule(line: &str) -> Option<Value> {
    let mut words = line.split([' ', ':']);
    let (kind, major, minor, access) = (words.next()?, words.next()?, words.next()?, words.next()?);
    let mut rule = json!({"allow": true, "type": kind, "access": access});
    for (field, number) in [("major", major), ("minor", minor)] {
        if let Ok(number) = number.parse::<u32>() {
            rule[field] = json!(number);
        }
    }
    Some(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mount;

    #[test]
    fn the_specification_gets_the_rights_and_mounts_that_the_helper_would_apply() {
        let mut record = ContainerRecord { cgroup: "top/pod/c".to_owned(), ..ContainerRecord::default() };
        (record.user.uid, record.exec.capabilities.bounding) = (7, 1);
        record.config.linux.resources.oom_score_adj = Some(-997);
        let mount = Mount { container_path: "/v".into(), host_path: "/h".into(), readonly: true, ..Mount::default() };
        let binds = vec![Bind { restricted: true, ..Bind::default() }, Bind { mount, ..Bind::default() }];
        let plan =
            RootPlan { binds, readonly_root: true, masked_paths: vec!["/proc/kcore".into()], ..Default::default() };
        let (seccomp, device_rules) = (json!({"defaultAction": "SCMP_ACT_ERRNO"}), vec!["c 136:* rwm".to_owned()]);
        let additions =
            Additions { record: &record, plan: &plan, seccomp: Some(&seccomp), device_rules, min_oom_score_adj: 0 };

        let spec = complete(json!({"mounts": [{"destination": CGROUPS, "type": "tmpfs"}]}), &additions);

        let (process, linux) = (&spec["process"], &spec["linux"]);
        assert_eq!([&process["user"]["uid"], &process["oomScoreAdj"]], [7, 0]);
        assert_eq!(process["capabilities"]["bounding"], json!(["CAP_CHOWN"]));
        assert_eq!((&spec["root"]["readonly"], &linux["seccomp"]), (&json!(true), &seccomp));
        assert_eq!([&linux["cgroupsPath"], &linux["maskedPaths"][0]], ["/top/pod/c", "/proc/kcore"]);
        let terminals = json!({"allow": true, "type": "c", "major": 136, "access": "rwm"});
        assert_eq!(linux["resources"]["devices"], json!([{"allow": false, "access": "rwm"}, terminals]));
        let [cgroups, volume] = spec["mounts"].as_array().unwrap().as_slice() else { panic!("{spec}") };
        assert_eq!([&cgroups["type"], &cgroups["options"][4]], ["cgroup", "ro"]);
        assert_eq!(volume["options"], json!(["rbind", "rprivate", "ro"]));
    }
}
