//! Keeps secret settings from the other users of the machine, who can read every command line, and files with the usual mode.

use std::collections::BTreeMap;
use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::CommandFactory;

use super::secrecy::{self, Secrecy};
use super::sources::{self, MOVED_FLAGS, find_flag};
use super::value::Origin;
use super::{Configuration, Role, subcommand};
use crate::configuration::flags::Start;

/// The permission bits of users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;
const REGISTRIES: &str = "private-registry";

/// A command line without its secret flags, and the variables that replace them.
struct Hidden {
    arguments: Vec<String>,
    variables: BTreeMap<String, String>,
}

fn has_secret(flag: &str, value: &str) -> bool {
    secrecy::shown(flag, value) != value
}

/// None if the command line has no secret, or is invalid.
fn split(role: Role, mut rest: &[String]) -> Option<Hidden> {
    let cli = Start::command();
    let command = subcommand(&cli, role).ok()?;
    let given = sources::command_line(command, rest).ok()?;
    let (mut names, mut variables) = (Vec::new(), BTreeMap::new());
    for (name, values) in &given {
        let variable = find_flag(command, name).map_or_else(|| Some(sources::variable_of(name)), sources::variable);
        // An empty flag hides the other sources, which an empty variable does not.
        let value = values.last().filter(|value| !value.text.trim().is_empty());
        // A variable holds one value, and only the last of several secrets counts.
        let fits = values.len() == 1 || secrecy::of(name) == Secrecy::Secret;
        if let Some((variable, value)) = variable.zip(value)
            && fits
            && has_secret(name, &value.text)
        {
            names.push(name.as_str());
            variables.insert(variable, value.text.clone());
        }
    }
    if names.is_empty() {
        return None;
    }
    let mut arguments = Vec::new();
    while let Some(first) = rest.get(..1) {
        let is_whole =
            sources::command_line(command, first).is_ok() && rest.get(1).is_none_or(|it| it.starts_with('-'));
        let (flag, later) = rest.split_at_checked(if is_whole { 1 } else { 2 })?;
        if !sources::command_line(command, flag).ok()?.keys().any(|name| names.contains(&name.as_str())) {
            arguments.extend_from_slice(flag);
        }
        rest = later;
    }
    variables.insert(MOVED_FLAGS.to_owned(), names.join(","));
    Some(Hidden { arguments, variables })
}

/// Executes this program again with the secret flags in its environment, which restarts, upgrades and earlier releases read too.
/// Returns if there is no such flag, or if the program cannot be executed, as under an emulator.
pub fn hide_arguments(role: Role, arguments: &[String]) {
    let Some(Hidden { arguments, variables }) = split(role, arguments) else { return };
    // A process 1 that has kept its secrets is recognized by its equal command line.
    let command_line = |pid: &str| std::fs::read(format!("/proc/{pid}/cmdline")).ok();
    if std::os::unix::process::parent_id() == 1 && command_line("1") == command_line("self") {
        return;
    }
    let strings =
        |all: Vec<OsString>| all.into_iter().flat_map(|text| CString::new(text.into_vec())).collect::<Vec<_>>();
    let mut environment: BTreeMap<OsString, OsString> = std::env::vars_os().collect();
    environment.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
    let environment = environment.into_iter().map(|(name, value)| [name, value].join("=".as_ref())).collect();
    let arguments = std::env::args_os().take(2).chain(arguments.into_iter().map(OsString::from)).collect();
    if let Ok(Ok(program)) = std::env::current_exe().map(|path| CString::new(path.into_os_string().into_vec())) {
        // Unlike `Command::exec`, this never passes a binary of another architecture to a shell.
        let _ = nix::unistd::execve(&program, &strings(arguments), &strings(environment));
    }
}

impl Configuration {
    /// Takes the access of other users from the files that hold secret settings. Files that a setting only names may have other
    /// readers, so those are changed only within `folder`, which is Coracle's own.
    pub fn protect_files(&self, folder: &Path) {
        for path in self.secret_files(folder) {
            let Some(mode) = path.metadata().ok().filter(|it| it.is_file()).map(|it| it.permissions().mode()) else {
                continue;
            };
            if mode & OTHERS == 0 {
                continue;
            }
            match std::fs::set_permissions(&path, PermissionsExt::from_mode(mode & !OTHERS)) {
                Ok(()) => tracing::info!(path = %path.display(), "a file with secrets is now closed to other users"),
                Err(error) => tracing::warn!(path = %path.display(), %error, "failed to protect a file with secrets"),
            }
        }
    }

    fn secret_files(&self, folder: &Path) -> Vec<PathBuf> {
        let (mut files, mut named) = (Vec::new(), Vec::new());
        for (name, value) in self.flags.iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)))
        {
            match (secrecy::of(name), &value.origin) {
                (Secrecy::SecretFile | Secrecy::Document, _) if name != REGISTRIES => {
                    named.push(value.text.clone().into())
                }
                (_, Origin::File { path, .. }) if has_secret(name, &value.text) => {
                    files.push(path.clone());
                }
                _ => {}
            }
        }
        // Other users need its mirrors to fetch kubectl.
        let registries =
            self.value(REGISTRIES).map_or(folder.join("registries.yaml"), |value| value.text.clone().into());
        if registries.is_file() && coracle_schema::text::read_lossy(&registries).is_ok_and(|text| text.contains("auth"))
        {
            named.push(registries);
        }
        let Ok(folder) = folder.canonicalize() else { return files };
        files.extend(
            named.iter().flat_map(|path: &PathBuf| path.canonicalize()).filter(|path| path.starts_with(&folder)),
        );
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn secret_flags_become_variables_with_the_same_effect() {
        let load = |arguments: &[String], variables: &BTreeMap<String, String>| {
            let arguments = [&words("--config /dev/null --data-dir /nonexistent")[..], arguments].concat();
            let loaded = Configuration::load(Role::Server, &arguments, &|name| variables.get(name).cloned()).unwrap();
            format!("{:?}", loaded.flags)
        };
        for (given, kept) in [
            ("--token hunter2 --audit", "--audit"),
            ("--audit false -t hunter1 -v --token=hunter2", "--audit false -v"),
            ("-thunter2 --kubelet-arg --max-pods=9 --agent-token -hunter3", "--kubelet-arg --max-pods=9"),
            ("--cluster-secret hunter2 --etcd-s3-proxy http://me:hunter3@proxy --audit", "--audit"),
            ("--etcd-s3-secret-key hunter2 --token-file /t --alert-url=https://ntfy.sh/hunter3", "--token-file /t"),
        ] {
            let hidden = split(Role::Server, &words(given)).unwrap();
            assert_eq!(hidden.arguments, words(kept));
            assert_eq!(load(&hidden.arguments, &hidden.variables), load(&words(given), &BTreeMap::new()));
            assert!(split(Role::Server, &hidden.arguments).is_none());
        }
        for unchanged in ["--token=", "--token x --unknown", "--token"] {
            assert!(split(Role::Server, &words(unchanged)).is_none(), "{unchanged}");
        }
    }

    #[test]
    fn only_files_with_secrets_are_closed_and_none_of_another_program() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        std::fs::create_dir_all(path("etc/config.yaml.d")).unwrap();
        let named = format!("token-file: {}\nalert-url-file: {}", path("foreign").display(), path("etc/url").display());
        let files = [
            ("etc/config.yaml", named.as_str(), 0o644),
            ("etc/config.yaml.d/heartbeat.yaml", "heartbeat-url: https://hc-ping.com/secret", 0o640),
            ("etc/registries.yaml", "configs: {r: {auth: {password: secret}}}", 0o640),
            ("etc/url", "https://ntfy.sh/secret", 0o640),
            ("foreign", "secret", 0o644),
        ];
        for (name, text, _) in files {
            std::fs::write(path(name), text).unwrap();
            std::fs::set_permissions(path(name), PermissionsExt::from_mode(0o644)).unwrap();
        }
        let flags = format!("--config={} --data-dir={}", path("etc/config.yaml").display(), path("data").display());
        Configuration::load(Role::Server, &words(&flags), &|_| None).unwrap().protect_files(&path("etc"));
        for (name, _, mode) in files {
            assert_eq!(path(name).metadata().unwrap().permissions().mode() & 0o777, mode, "{name}");
        }
    }
}
