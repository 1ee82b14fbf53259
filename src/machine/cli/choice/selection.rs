//! The contexts that the user has selected: in `KUBECONFIG`, or else in `~/.kube/config`, also before sudo.

use std::fmt;
use std::fs::File;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use coracle_http::kubeconfig::KubeconfigError;
use coracle_http::kubeconfig_file::Context;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::Uid;
use serde_json::{Value, json};

use super::identity::Identity;
use crate::cli::credentials::account::Account;
use crate::cli::invocation;

const IN_HOME: &str = ".kube/config";

pub struct Selection {
    pub files: Vec<PathBuf>,
    /// A context that was removed, or a damaged file, still shows that the user means some other cluster.
    context: Result<Context, KubeconfigError>,
    pub identity: Identity,
    /// The user who ran sudo, if the files are that user's.
    owner: Option<Uid>,
}

impl Selection {
    /// The context `name`, else the current one. `None` if the files select nothing.
    pub fn read(files: &[PathBuf], name: Option<&str>, owner: Option<Uid>) -> Option<Selection> {
        // A pipe can be read only once.
        if files.is_empty() || !files.iter().all(|file| file.is_file()) {
            return None;
        }
        let context = match Context::read(files, name) {
            Err(KubeconfigError::Missing(entry)) if name.is_some() || entry == "current-context" => return None,
            context => context,
        };
        let identity = context.as_ref().map(|context| Identity::of(&context.cluster)).unwrap_or_default();
        Some(Selection { files: files.to_owned(), context, identity, owner })
    }

    /// One for each cluster, the user who ran sudo first.
    pub fn all(name: Option<&str>) -> Vec<Selection> {
        let mut all: Vec<Selection> = Vec::new();
        for selection in places().iter().filter_map(|(files, owner)| Selection::read(files, name, *owner)) {
            if !all.iter().any(|known| known.files == selection.files || known.identity.is_same(&selection.identity)) {
                all.push(selection);
            }
        }
        all
    }

    /// The name of the context, unless it is unusable.
    pub fn name(&self) -> Option<&str> {
        self.context.as_ref().ok().map(|context| context.name.as_str())
    }

    /// The namespace, if the context names one.
    pub fn namespace(&self) -> Option<&str> {
        self.context.as_ref().ok().map(|context| context.namespace.as_str()).filter(|name| !name.is_empty())
    }

    /// The kubeconfigs that a command may use. Unless root is given another user's kubeconfig by name, it runs no program and sends
    /// no file that the kubeconfig names. That user could change the file after a check, so root gets a copy of the context.
    pub fn usable_files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let Some(owner) = self.owner else { return Ok(self.files.clone()) };
        let Ok(Context { name, namespace, cluster, user }) = &self.context else {
            bail!("{self}; run `kubectl config use-context` without sudo, or name a cluster with --kubeconfig");
        };
        let named_files =
            [&cluster.certificate_authority, &user.client_certificate, &user.client_key, &user.token_file];
        let has_program = user.exec.is_some() || user.auth_provider.is_some();
        ensure!(
            is_owned(&self.files, owner) && !has_program && named_files.iter().all(|file| file.is_none()),
            "{self} needs a program, or a file that may not be yours; run the command without sudo, or name the file with --kubeconfig"
        );
        let copy = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": namespace}}],
            "clusters": [{"name": name, "cluster": {
                "server": cluster.server, "certificate-authority-data": cluster.certificate_authority_data,
                "insecure-skip-tls-verify": cluster.insecure_skip_tls_verify,
                "tls-server-name": cluster.tls_server_name, "proxy-url": cluster.proxy_url,
            }}],
            "users": [{"name": name, "user": {
                "client-certificate-data": user.client_certificate_data, "client-key-data": user.client_key_data,
                "token": user.token, "username": user.username, "password": user.password,
                "as": user.as_user, "as-uid": user.as_uid, "as-groups": user.as_groups, "as-user-extra": user.as_user_extra,
            }}],
        });
        Ok(vec![in_memory(&copy)?])
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_listed = super::listed_files().is_some_and(|listed| listed == self.files);
        let place = if is_listed { "KUBECONFIG".to_owned() } else { list(&self.files) };
        let server = self.identity.server.as_deref().unwrap_or_default();
        match &self.context {
            Ok(context) => write!(f, "the context {} ({server}) of {place}", context.name),
            Err(error @ KubeconfigError::Missing(_)) => write!(f, "the current context of {place} is gone ({error})"),
            // A parser's message could quote a file that the user may not read.
            Err(_) => write!(f, "{place} cannot be read as a kubeconfig"),
        }
    }
}

/// The files that may select a context, each with the user who ran sudo if they are that user's.
fn places() -> Vec<(Vec<PathBuf>, Option<Uid>)> {
    let own = Vec::from_iter(std::env::home_dir().map(|home| home.join(IN_HOME)));
    let mut places = Vec::new();
    if let Some(listed) = super::listed_files() {
        places.push((listed, None));
    } else {
        if let Ok(Some(account)) = Account::of_sudo() {
            let listed = invocation::variable_before_sudo("KUBECONFIG").unwrap_or_default();
            places.push((std::env::split_paths(&listed).filter(|file| file.exists()).collect(), Some(account.uid)));
            let in_home = Vec::from_iter(account.home.map(|home| home.join(IN_HOME)));
            // `sudo -E` keeps the home directory.
            if in_home != own {
                places.push((in_home, Some(account.uid)));
            }
        }
        places.push((own, None));
    }
    places
}

/// The user's kubeconfig for `kubectl config`, whichever cluster it selects. `context` is the one that the command names.
///
/// # Errors
/// Root must not use the files of the user who ran sudo.
pub fn user_kubeconfig(context: Option<&str>) -> anyhow::Result<Option<Vec<PathBuf>>> {
    // For `config view --raw >~/.kube/config`, the shell has already created an empty file.
    let has_content = |file: &PathBuf| file.metadata().is_ok_and(|file| file.len() > 0);
    let Some((files, owner)) = places().into_iter().find(|(files, _)| files.iter().any(has_content)) else {
        return Ok(None);
    };
    ensure!(
        owner.is_none_or(|owner| is_owned(&files, owner)),
        "{} is not yours; run the command without sudo, or name the file with --kubeconfig",
        list(&files)
    );
    if let Some(selection) = Selection::read(&files, context, owner) {
        selection.usable_files()?;
    }
    Ok(Some(files))
}

fn is_owned(files: &[PathBuf], owner: Uid) -> bool {
    files.iter().all(|file| file.metadata().is_ok_and(|file| file.uid() == owner.as_raw()))
}

/// The path of a kubeconfig that exists as long as this process, also after it has become kubectl.
pub fn in_memory(kubeconfig: &Value) -> anyhow::Result<PathBuf> {
    let file = File::from(memfd_create("kubeconfig", MFdFlags::empty())?);
    serde_json::to_writer(&file, kubeconfig)?;
    // The children of a plug-in may not inherit the descriptor.
    Ok(std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", file.into_raw_fd())))
}

pub fn list(files: &[PathBuf]) -> String {
    Vec::from_iter(files.iter().map(|file| file.display().to_string())).join(", ")
}
