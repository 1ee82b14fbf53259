//! NVIDIA's runtime on a machine without runc.
//!
//! It only edits a bundle and then executes runc, which k3s brings and NVIDIA's packages do not. So it gets an outline of the container
//! and a `runc` that does nothing, and the built-in runtime applies its additions like those of a CDI device.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::Deserialize;
use serde_json::{Value, json};

use super::OciRuntime;
use crate::capabilities::CapabilitySet;
use crate::cdi::{Edits, Hook, Stage, hooks};
use crate::{ContainerConfig, record};

/// The outline's bundle in the container's folder. NVIDIA's hook reads the environment from it.
pub(crate) const BUNDLE: &str = "wrapped";
/// A link to this program, which creates [`REACHED`] beside it.
const STAND_IN: &str = "stand-in/runc";
const REACHED: &str = "reached";

/// Acts as the stand-in and exits if this process was started as one.
pub(crate) fn main_if_requested() {
    // Not the first argument, in which a shell passes only the name.
    // SAFETY: Linux gives every process this string, which lives as long as it does.
    let program = unsafe { std::ffi::CStr::from_ptr(libc::getauxval(libc::AT_EXECFN) as *const libc::c_char) };
    let program = Path::new(program.to_str().unwrap_or_default());
    if program.ends_with(STAND_IN) {
        std::process::exit(fs::write(program.with_file_name(REACHED), "").is_err().into());
    }
}

impl OciRuntime {
    /// Whether this is NVIDIA's runtime and it finds no other. Its configuration may name any, so it is tried.
    pub(crate) async fn lacks_runc(&self) -> bool {
        if !self.program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvidia-"))
            || self.attempt(&["--version"]).await
        {
            return false;
        }
        let Ok(search_path) = self.link_stand_in(&self.root) else { return false };
        Self { search_path, ..self.clone() }.attempt(&["--version"]).await && was_reached(&self.root)
    }

    /// Returns a `PATH` that begins with the stand-in.
    fn link_stand_in(&self, folder: &Path) -> io::Result<String> {
        let link = folder.join(STAND_IN);
        let parent = link.parent().unwrap_or(folder);
        fs::create_dir_all(parent)?;
        std::os::unix::fs::symlink(format!("/proc/{}/exe", std::process::id()), &link)?;
        Ok(format!("{}:{}", parent.display(), self.search_path))
    }

    /// What the wrapper adds to the container in `folder`. Blocking.
    pub(crate) fn edits(
        &self,
        config: &ContainerConfig,
        image_env: &[String],
        capabilities: CapabilitySet,
        folder: &Path,
    ) -> io::Result<Edits> {
        let mut variables = BTreeMap::new();
        variables.extend(image_env.iter().filter_map(|line| line.split_once('=')));
        variables.extend(config.envs.iter().map(|variable| (variable.key.as_str(), variable.value.as_str())));
        let env: Value = variables.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let mounts =
            config.mounts.iter().map(|mount| json!({"destination": mount.container_path, "source": mount.host_path}));
        let outline = json!({
            "ociVersion": "1.0.2", "root": {"path": folder.join("rootfs")}, "mounts": mounts.collect::<Value>(), "linux": {},
            "process": {"cwd": "/", "env": env, "capabilities": {"bounding": capabilities.names()}},
        });
        let bundle = folder.join(BUNDLE);
        let (file, log) = (bundle.join("config.json"), bundle.join("log"));
        record::save(&file, &outline)?;
        let [program, log_text, bundle_text] = [&self.program, &log, &bundle].map(|path| path.to_string_lossy());
        let args: [&str; 9] =
            [&program, "--log", &log_text, "--log-format", "json", "create", "--bundle", &bundle_text, BUNDLE];
        let (args, env) = (args.map(str::to_owned).into(), vec![format!("PATH={}", self.link_stand_in(&bundle)?)]);
        let call = Hook { hook_name: Stage::Prestart, path: self.program.clone(), args, env, timeout: None };
        hooks::run_one(&call, &Value::Null)
            .map_err(|error| super::launch::logged_error(&log).map_or(error, io::Error::other))?;
        if !was_reached(&bundle) {
            return Err(io::Error::other("it did not execute runc; create the pod again"));
        }
        Ok(Edits::deserialize(additions(&outline, &record::load(&file)?))?)
    }
}

fn was_reached(folder: &Path) -> bool {
    folder.join(STAND_IN).with_file_name(REACHED).exists()
}

/// What `edited` has beyond `outline`, in the format of CDI.
fn additions(outline: &Value, edited: &Value) -> Value {
    let added = |pointer: &str| {
        let [old, new] =
            [outline, edited].map(|spec| spec.pointer(pointer).and_then(Value::as_array).into_iter().flatten());
        let old: std::collections::HashSet<&Value> = old.collect();
        Vec::from_iter(new.filter(|item| !old.contains(item)).cloned())
    };
    let (mut mounts, mut devices, mut hooks) = (added("/mounts"), added("/linux/devices"), Vec::new());
    for mount in mounts.iter_mut().filter_map(Value::as_object_mut) {
        for (oci, cdi) in [("source", "hostPath"), ("destination", "containerPath")] {
            let path = mount.remove(oci).unwrap_or_default();
            mount.insert(cdi.to_owned(), path);
        }
    }
    let rules = added("/linux/resources/devices");
    for device in devices.iter_mut().filter(|device| device.is_object()) {
        let is_for_it = |rule: &&Value| ["type", "major", "minor"].iter().all(|field| rule[field] == device[field]);
        let rule = rules.iter().rfind(is_for_it).filter(|rule| rule["allow"] == true);
        device["permissions"] = rule.and_then(|rule| rule["access"].as_str()).unwrap_or("none").into();
    }
    for (stage, _) in edited["hooks"].as_object().into_iter().flatten() {
        for mut hook in added(&format!("/hooks/{stage}")).into_iter().filter(Value::is_object) {
            hook["hookName"] = stage.as_str().into();
            hooks.push(hook);
        }
    }
    let (env, groups) = (added("/process/env"), added("/process/user/additionalGids"));
    json!({"env": env, "mounts": mounts, "deviceNodes": devices, "hooks": hooks, "additionalGids": groups})
}
