//! Takes kubectl from upstream's image, once: from the node's image store, else from the registry.
//!
//! It is kept as `kubectl-VERSION` in `DATA/bin`, or in the cache directory of a user other than root. The file gets that name only
//! when it is complete; until then it is in a work directory beside it, which one process uses at a time.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Parser;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::kubernetes::RELEASE;
use coracle_images::registry::Registries;
use coracle_images::{ImageStore, Progress, extract};
use coracle_node::lock::DataDirLock;
use nix::fcntl::{Flock, FlockArg};

use super::elf::machine_of;
use super::{DIRECTORY, NAME, OWN_EXECUTABLE};
use crate::cli::args::{Cli, Command};
use crate::cli::images::args::{ImagesArgs, ImagesCommand};
use crate::cli::{images, instance};

/// Upstream's image. Its tag is the Kubernetes version that the server implements.
const REPOSITORY: &str = "registry.k8s.io/kubectl";
/// Upstream copies the program to `/bin`, which is a link to `/usr/bin` in some base images.
const PATHS: [&str; 3] = ["bin/kubectl", "usr/bin/kubectl", "usr/local/bin/kubectl"];
const FETCHED_PREFIX: &str = "kubectl-v";
const WORK_DIRECTORY: &str = ".kubectl-download";
/// In the work directory. For [`RETRY_DELAY`] after it was written, the kubectl of the previous release is used.
const FAILURE_MARKER: &str = "failure";
const RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Whether a file of this name in `DATA/bin` was put there by this command or by the installer.
pub fn is_own_file(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| name == NAME || name == WORK_DIRECTORY || is_fetched(name))
}

fn is_fetched(name: &str) -> bool {
    name.strip_prefix(FETCHED_PREFIX).is_some_and(|version| version.chars().all(|c| c.is_ascii_digit() || c == '.'))
}

/// The path of the fetched kubectl.
///
/// # Errors
/// It is not there and cannot be fetched; the message lists the other ways to get one.
pub(super) fn provide(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let is_root = nix::unistd::geteuid().is_root();
    // Without an instance, root must not create its data directory as a side effect.
    let owns_data_dir = is_root && data_dir.is_dir();
    let provided = (|| -> anyhow::Result<PathBuf> {
        let directory = if owns_data_dir { data_dir.join(DIRECTORY) } else { user_cache()? };
        let program = directory.join(format!("{NAME}-{RELEASE}"));
        if program.is_file() {
            return Ok(program);
        }
        // An upgrade must not leave a machine that cannot reach the registry without kubectl, or delay each of its commands.
        let Some(previous) = fetched_earlier(&directory) else {
            return install(&directory, &program, owns_data_dir.then_some(data_dir)).map(|()| program);
        };
        let failure = directory.join(WORK_DIRECTORY).join(FAILURE_MARKER);
        if is_recent(&failure) {
            return Ok(previous);
        }
        let Err(error) = install(&directory, &program, owns_data_dir.then_some(data_dir)) else { return Ok(program) };
        let cause = explain(error.as_ref());
        eprintln!("coracle: warning: using {}; failed to fetch {RELEASE}: {cause}", previous.display());
        // Without the marker, the next command retries.
        let _ = fs::write(failure, cause);
        Ok(previous)
    })();
    provided.map_err(|error| anyhow!(remedies(&explain(error.as_ref()), is_root)))
}

/// The kubectl that another release has fetched.
fn fetched_earlier(directory: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(directory).ok()?.flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(is_fetched)).map(|entry| entry.path()).max()
}

fn is_recent(file: &Path) -> bool {
    let modified = fs::metadata(file).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < RETRY_DELAY))
}

fn user_cache() -> anyhow::Result<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")));
    Ok(cache.context("neither XDG_CACHE_HOME nor HOME is set")?.join("coracle"))
}

fn remedies(cause: &str, is_root: bool) -> String {
    let (version, image) = (RELEASE, format!("{REPOSITORY}:{RELEASE}"));
    let mut lines = vec![
        format!("kubectl is not installed and could not be fetched: {cause}"),
        "Do one of the following, then run the command again:".to_owned(),
        format!("- install kubectl {version} in PATH: https://kubernetes.io/docs/tasks/tools/"),
        "- on Debian: apt-get install kubernetes-client (may be an older version)".to_owned(),
    ];
    if !is_root {
        lines.push("- run it with sudo, which can use the node's kubectl, images and registry settings".to_owned());
    } else if cfg!(target_arch = "arm") {
        lines.push(format!("- install from the air-gap bundle, which has kubectl; {image} has no 32-bit variant"));
    } else {
        lines.push(format!("- make {REPOSITORY} reachable, through a mirror in registries.yaml or with HTTPS_PROXY"));
        lines.push(format!("- save {image} on another machine and run `coracle images import FILE` on this one"));
    }
    lines.join("\n")
}

/// Creates `program` in `directory`. `data_dir` is the instance whose images and proxy settings this process may read.
fn install(directory: &Path, program: &Path, data_dir: Option<&Path>) -> anyhow::Result<()> {
    let work = directory.join(WORK_DIRECTORY);
    let create = |path: &Path| {
        DirBuilder::new().recursive(true).mode(0o755).create(path).with_context(|| format!("create {}", path.display()))
    };
    create(directory)?;
    let _lock = lock(directory).with_context(|| format!("lock {}", directory.display()))?;
    if program.is_file() {
        return Ok(());
    }
    create(&work)?;
    let temporary = work.join(NAME);
    let mut file = File::create(&temporary).with_context(|| format!("create {}", temporary.display()))?;
    let tagged = format!("{REPOSITORY}:{RELEASE}");
    let pinned =
        coracle_apimachinery::release::stamp().kubectl_digest.as_ref().map(|digest| format!("{tagged}@{digest}"));
    // An archive does not keep the digest of the index, so an imported image is found by its tag.
    let stored = data_dir.map(|data_dir| open_stored(data_dir, pinned.iter().chain([&tagged]))).transpose()?.flatten();
    match stored {
        Some(mut stored) => drop(io::copy(&mut stored, &mut file).context("copy kubectl from the image store")?),
        None => download(pinned.as_ref().unwrap_or(&tagged), data_dir, &work, &mut file)?,
    }
    ensure!(
        machine_of(&temporary).is_some_and(|machine| Some(machine) == machine_of(OWN_EXECUTABLE.as_ref())),
        "the kubectl in {tagged} is not a program for this architecture"
    );
    file.set_permissions(Permissions::from_mode(0o755))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, program))
        .with_context(|| format!("write {}", program.display()))?;
    // What cannot be removed only takes space.
    let _ = fs::remove_dir_all(&work);
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_fetched) && entry.path() != program {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

fn lock(directory: &Path) -> io::Result<Flock<File>> {
    Flock::lock(File::open(directory)?, FlockArg::LockExclusiveNonblock).or_else(|(file, _)| {
        eprintln!("waiting for another process that is fetching kubectl");
        Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
    })
}

fn open_stored<'a>(data_dir: &Path, references: impl Iterator<Item = &'a String>) -> anyhow::Result<Option<File>> {
    let directory = data_dir.join(images::STORE);
    if !directory.is_dir() {
        return Ok(None);
    }
    let store = ImageStore::open(&directory, false)?;
    Ok(references.map(|reference| store.open_file(reference, &PATHS)).find_map(Result::transpose).transpose()?)
}

fn download(image: &str, data_dir: Option<&Path>, work: &Path, file: &mut File) -> anyhow::Result<()> {
    // The settings are those that `coracle images pull` finds in the environment, the service and the configuration.
    let arguments = ["coracle", "images", "pull", image];
    // Files with secrets are closed to other users, who then get the defaults.
    let is_root = nix::unistd::geteuid().is_root();
    let parsed = match instance::parse(arguments.map(Into::into).into()) {
        Err(_) if !is_root => Cli::try_parse_from(arguments)?.command,
        parsed => parsed?.command,
    };
    let Command::Images(ImagesArgs { command: ImagesCommand::Pull(args), .. }) = parsed else {
        bail!("failed to read the registry settings");
    };
    let mut options = args.registries.options();
    if File::open(&options.config_file).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        // This file does not exist.
        options.config_file = work.join("registries.yaml");
    }
    if data_dir.is_none() {
        // The node's credential providers are for root; this file does not exist.
        options.credential_provider_config = work.join("credential-providers");
    }
    let mut registries = Registries::new(options, args.resolv_conf).map_err(anyhow::Error::msg)?;
    let own =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let variables = proxy_variables(own.collect(), || data_dir.map(service_environment).unwrap_or_default());
    registries.use_proxies(|name| variables.get(name).cloned());
    for warning in registries.warnings() {
        eprintln!("coracle: warning: registries.yaml: {warning}");
    }
    eprintln!("kubectl is not installed; fetching it once from {REPOSITORY}");
    let (registries, progress) = (Arc::new(registries), Progress::default());
    let fetch = extract::fetch_file(&registries, image, &PATHS, work, file, &progress);
    let shown = image.split_once('@').map_or(image, |(tagged, _)| tagged);
    Ok(crate::cli::runtime()?.block_on(images::show_progress(shown, &progress, Box::pin(fetch)))?)
}

type Variables = BTreeMap<String, String>;

/// The caller's variables if they name a proxy, else the service's: sudo removes the caller's.
fn proxy_variables(own: Variables, service: impl FnOnce() -> Variables) -> Variables {
    let names_proxy = |(name, value): (&String, &String)| {
        let name = name.to_ascii_uppercase();
        ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"].iter().any(|proxy| name.ends_with(proxy)) && !value.is_empty()
    };
    if own.iter().any(names_proxy) { own } else { service() }
}

/// The environment of the running server or agent, whichever service manager and drop-in files have set it.
fn service_environment(data_dir: &Path) -> Variables {
    let bytes = DataDirLock::holder(data_dir).and_then(|pid| fs::read(format!("/proc/{pid}/environ")).ok());
    let text = String::from_utf8_lossy(bytes.as_deref().unwrap_or_default());
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_of_the_service_applies_unless_the_caller_names_one() {
        let variables = |name: &str, value: &str| Variables::from([(name.to_owned(), value.to_owned())]);
        let service = || variables("HTTPS_PROXY", "service:3128");
        assert_eq!(proxy_variables(variables("NO_PROXY", "a"), service), service());
        assert_eq!(proxy_variables(variables("HTTPS_PROXY", ""), service), service());
        assert_eq!(proxy_variables(variables("https_proxy", "own"), service), variables("https_proxy", "own"));
    }

    #[test]
    fn plug_ins_beside_kubectl_are_not_own_files() {
        assert!(["kubectl", "kubectl-v1.35.4", WORK_DIRECTORY].iter().all(|name| is_own_file(name.as_ref())));
        assert!(!["kubectl-view-secret", "helm"].iter().any(|name| is_own_file(name.as_ref())));
    }
}
