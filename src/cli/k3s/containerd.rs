//! containerd's configuration as flags of the built-in runtime. A name in a row is the end of a key, or with `.*` one of its tables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_runtime::oci::Handlers;
use coracle_schema::text::{self, Error};

use super::{Class, Meaning, NO_EQUIVALENT, Row, TUNING, flag, moot, template, unsupported};
use crate::cli::args::DATA_DIR;
use crate::cli::configuration::file::files_in;
use crate::cli::configuration::value::{Origin, Value};

const FOLDER: &str = "agent/etc/containerd";
/// The key of the default runtime.
const DEFAULT: &str = "containerd.default_runtime_name";
/// The values of `runtime_type` whose program has runc's command line.
const RUNC_TYPES: [&str; 4] = ["", "io.containerd.runc.v1", "io.containerd.runc.v2", "io.containerd.runtime.v1.linux"];

pub(super) const ROWS: &[Row] = &[
    flag("cni.bin_dir cni.bin_dirs", "cni-bin-dir").unless("/opt/cni/bin"),
    flag("cni.conf_dir", "cni-conf-dir"),
    flag("cdi_spec_dirs", "cdi-spec-dir"),
    flag("device_ownership_from_security_context", "nonroot-devices"),
    flag("enable_selinux", "selinux"),
    moot(
        "version root state temp oom_score opt.path grpc.address grpc.max_recv_message_size grpc.max_send_message_size \
         ttrpc.* debug.* timeouts.* scheduler.* stream_server_address stream_server_port stream_idle_timeout sandbox_image \
         pinned_images.sandbox SystemdCgroup systemd_cgroup disable_snapshot_annotations discard_unpacked_layers \
         use_local_image_pull max_concurrent_downloads image_pull_progress_timeout stats_collect_period sandbox_mode sandboxer",
        TUNING,
    ),
    unsupported("enable_cdi enable_unprivileged_ports enable_unprivileged_icmp", "it is always on").unless("true"),
    unsupported("snapshotter", "images are always mounted with overlayfs").unless("overlayfs"),
    unsupported("max_conf_num", "only the first CNI configuration is used").unless("1"),
    unsupported("nri.disable", "there are no NRI plug-ins").unless("true"),
    unsupported("registry.*", "mirrors and credentials are read from registries.yaml")
        .unless("/var/lib/rancher/k3s/agent/etc/containerd/certs.d"),
];

/// The template and its drop-ins, the strongest last. Provisioning scripts write them to k3s's own folder.
pub fn files(data_dir: &Path) -> Vec<PathBuf> {
    let of_k3s = (data_dir == Path::new(DATA_DIR)).then_some(Path::new(coracle_volumes::k3s_paths::DATA_DIR));
    let in_folder = |root: &Path| {
        let path = |version: &str, ending: &str| root.join(FOLDER).join(format!("{version}.toml.{ending}"));
        let version = ["config-v3", "config"].into_iter().find(|version| path(version, "tmpl").exists());
        let mut paths = Vec::from_iter(version.map(|version| path(version, "tmpl")));
        paths.extend(files_in(&path(version.unwrap_or("config-v3"), "d"), &["toml"]));
        (!paths.is_empty()).then_some(paths)
    };
    in_folder(data_dir).or_else(|| in_folder(of_k3s?)).unwrap_or_default()
}

/// The values of all files by key, each with whether it is conditional.
type Merged = BTreeMap<String, (Value, bool)>;

/// The settings in `paths`, with the values that our flags take.
///
/// # Errors
/// A file cannot be read.
pub fn read(paths: &[PathBuf]) -> Result<Vec<(Meaning, Value)>, Error> {
    let mut merged = Merged::new();
    for path in paths {
        merge(path, true, &mut merged)?;
    }
    let (mut settings, mut default) = (Vec::new(), None);
    for (key, (value, is_conditional)) in &merged {
        let Some((meaning, value)) = translate(key, value, &merged) else { continue };
        match meaning {
            Meaning::Flag(_) if *is_conditional => {
                let reason = "its condition cannot be evaluated; move it out of the template's block";
                settings.push((Meaning::NoEffect(Class::Unsupported, reason), value));
            }
            _ if key == DEFAULT => default = Some(value).filter(|value| value.text != "runc"),
            _ => settings.push((meaning, value)),
        }
    }
    // containerd's default is runc, for which the built-in runtime stands unless its program is replaced.
    let runc =
        settings.iter().find(|(meaning, it)| matches!(meaning, Meaning::Flag(_)) && it.text.starts_with("runc="));
    let default = default.or(runc.map(|(_, value)| value.with_text("runc")));
    settings.extend(default.map(|value| (Meaning::Flag("default-runtime"), value)));
    Ok(settings)
}

fn merge(path: &Path, follows_imports: bool, merged: &mut Merged) -> Result<(), Error> {
    let mut imports = Vec::new();
    for entry in template::parse(&text::read_lossy(path)?).map_err(|error| error.in_file(path))? {
        if entry.key == "imports" && follows_imports {
            imports = entry.values;
            continue;
        }
        // Each version of the format has another name for the CRI plug-in.
        let plugins = ["plugins.cri.", "plugins.io.containerd.grpc.v1.cri.", "plugins.io.containerd.cri.v1.runtime."];
        let key = plugins.iter().find_map(|plugin| entry.key.strip_prefix(plugin)).unwrap_or(&entry.key);
        let origin = Origin::File { path: path.to_owned(), line: entry.line };
        let value = Value { is_dispensable: true, ..Value::new(key, &entry.values.join(","), origin) };
        merged.insert(key.to_owned(), (value, entry.is_conditional));
    }
    for import in imports {
        let paths = match import.strip_suffix("*.toml").filter(|folder| folder.ends_with('/')) {
            Some(folder) => files_in(&path.with_file_name(folder), &["toml"]),
            None => vec![path.with_file_name(&import)],
        };
        paths.iter().try_for_each(|path| merge(path, false, merged))?;
    }
    Ok(())
}

/// `None` for a value that requests nothing.
fn translate(key: &str, value: &Value, merged: &Merged) -> Option<(Meaning, Value)> {
    let text = Some(value.text.as_str()).filter(|text| !text.is_empty())?;
    let handler = |name: &str, program: &str| {
        let is_implied = name == "runc" && program == name;
        (!is_implied).then(|| (Meaning::Flag("runtime-handler"), value.with_text(&format!("{name}={program}"))))
    };
    if let Some((name, field)) = key.strip_prefix("containerd.runtimes.").and_then(|rest| rest.split_once('.')) {
        let [kind, program] = ["runtime_type", "options.BinaryName"].map(|field| {
            merged.get(&format!("containerd.runtimes.{name}.{field}")).map_or("", |(value, _)| value.text.as_str())
        });
        let default =
            if kind == "io.containerd.runsc.v1" { Some("runsc") } else { RUNC_TYPES.contains(&kind).then_some("runc") };
        match (field, default) {
            ("options.BinaryName", _) => return default.and(handler(name, program)),
            ("runtime_type", Some("runc")) if Handlers::is_known(name) => return None,
            ("runtime_type", Some(default)) => return handler(name, default).filter(|_| program.is_empty()),
            ("runtime_type", None) => {
                let reason = "shims need containerd; see --container-runtime-endpoint";
                return Some((Meaning::NoEffect(Class::Unsupported, reason), value.clone()));
            }
            _ => {}
        }
    }
    let dotted = format!(".{key}");
    let fits = |name: &str| match name.strip_suffix('*') {
        Some(table) => dotted.contains(&format!(".{table}")),
        None => dotted.ends_with(&format!(".{name}")),
    };
    let meaning = match ROWS.iter().find(|row| row.names.split_whitespace().any(fits)) {
        Some(row) => row.meaning(text),
        None if key == DEFAULT => Meaning::Flag("default-runtime"),
        None if key.ends_with(".linux.runtime") => return handler("runc", text),
        None if ["false", "0"].contains(&text) => return None,
        None => Meaning::NoEffect(Class::Unsupported, NO_EQUIVALENT),
    };
    let mut value = value.clone();
    if meaning == Meaning::Flag("cni-bin-dir") {
        // The folder may be read-only, or one of k3s's bundled plug-ins, and the built-in network needs a place for its own.
        for folder in coracle_network::cni::Options::default().bin_dirs {
            value.text = format!("{},{}", value.text, folder.display());
        }
    }
    Some((meaning, value))
}
