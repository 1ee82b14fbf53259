//! `coracle uninstall`: stops an instance and removes everything it made. Goes on after errors and reports them all.

pub(super) mod data;
pub(super) mod mounts;
pub(super) mod record;
mod service;
mod target;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::bail;
use coracle_apimachinery::error_chain::explain;
use coracle_common::instance::Instance;
use coracle_kubelet::fence;
use coracle_node::DATA_DIR;
use coracle_node::lock::DataDirLock;
use coracle_runtime::watchdog::Watchdog;
use coracle_server::recovery::memo::Memo;
use coracle_server::recovery::survey::{LostMajority, majority_without};
use coracle_server::{admin_kubeconfig, user_kubeconfig_link};
use coracle_volumes::deleted::DeletedVolumes;
use coracle_volumes::{csi, hidden};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::data::Data;
use self::mounts::remove_unmounted;
use self::record::Record;
use self::target::{Layout, Package, Selection, Target};
use super::args::UninstallArgs;
use super::invocation::Invocation;
use super::terminal;
use crate::configuration::file::Syntax;
use crate::configuration::flags::standard_dirs;
use crate::configuration::{CONFIG, KUBECONFIG};

const UNITS: &str = "/etc/systemd/system";
/// Where systemd looks for units. Earlier installers left no link to the one that `INSTALL_CORACLE_SYSTEMD_DIR` named.
const UNIT_DIRECTORIES: [&str; 5] =
    [UNITS, "/run/systemd/system", "/usr/local/lib/systemd/system", PACKAGED_UNITS, "/lib/systemd/system"];
pub(super) const SCRIPTS: &str = "/etc/init.d";
pub(super) const BINARY: &str = "/usr/local/bin/coracle";
/// Where the installer puts the binary when `/usr` is read-only.
pub(super) const OTHER_BINARY: &str = "/opt/bin/coracle";
/// Where the deb, rpm and apk packages and the OCI image have the binary, the units, and the file that names their format.
const PACKAGED_BINARY: &str = "/usr/bin/coracle";
pub(super) const PACKAGED_UNITS: &str = "/usr/lib/systemd/system";
pub(super) const PACKAGE_MARKER: &str = "/usr/lib/coracle/packaged";
/// What only k3s writes into a data directory.
pub(super) const K3S_TRACES: [&str; 2] = ["server/cred", "agent/client-ca.crt"];
/// How long a server may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

fn layout() -> Layout<'static> {
    static OWN_BINARY: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().unwrap_or_else(|_| BINARY.into()));
    let by_script = [BINARY, OTHER_BINARY].into_iter().find(|binary| Path::new(binary).exists());
    let format = std::fs::read_to_string(PACKAGE_MARKER).ok().filter(|_| by_script.is_none());
    let package = format.map(|format| Package { format: format.trim().to_owned(), units: PACKAGED_UNITS.as_ref() });
    let usual = Layout {
        units: UNITS.as_ref(),
        scripts: SCRIPTS.as_ref(),
        binary: by_script.unwrap_or(if package.is_some() { PACKAGED_BINARY } else { BINARY }).as_ref(),
        package,
        config: CONFIG.as_ref(),
        data_dir: DATA_DIR.as_ref(),
        syntax: Syntax::Strict,
    };
    // `systemctl link` leaves the variables beside the unit itself.
    if usual.units().iter().any(|unit| !usual.file_of(unit).is_symlink()) {
        return usual;
    }
    let has_marker = |binary: &Path| binary == Path::new(PACKAGED_BINARY) && Path::new(PACKAGE_MARKER).exists();
    // The installer may have put the units or this binary elsewhere. A service that runs the binary proves that.
    for binary in [usual.binary, OWN_BINARY.as_path()].into_iter().filter(|binary| !has_marker(binary)) {
        let recorded = record::directories(binary, "unit");
        for units in recorded.iter().cloned().chain(UNIT_DIRECTORIES.map(PathBuf::from)) {
            // Other packagers leave no marker, and the files of their services are not ours to remove either.
            let is_packaged =
                binary == Path::new(PACKAGED_BINARY) && PACKAGED_UNITS.ends_with(&*units.to_string_lossy());
            // systemd would stop the service that an earlier directory defines under the same name.
            let is_shadowed = |unit: &String| {
                let first = UNIT_DIRECTORIES.iter().find_map(|dir| Path::new(dir).join(unit).canonicalize().ok());
                first.is_some_and(|first| units.join(unit).canonicalize().is_ok_and(|own| own != first))
            };
            let found = Layout { units: &units, binary, package: None, ..usual }.units();
            if !is_packaged && !found.is_empty() && (recorded.contains(&units) || !found.iter().any(is_shadowed)) {
                return Layout { units: Box::leak(units.into_boxed_path()), binary, package: None, ..usual };
            }
        }
    }
    // The links record the installer's binary, and not a copy that the user keeps beside it under another name.
    let binary = OWN_BINARY.with_file_name("coracle");
    if !has_marker(&binary) && !record::directories(&binary, "start").is_empty() {
        return Layout { binary: Box::leak(binary.into_boxed_path()), package: None, ..usual };
    }
    usual
}

/// The data folder that `config` names; without one, that of the installed service or of the default configuration.
pub(super) fn installed_data_dir(config: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    Layout { syntax: Syntax::Lenient, ..layout() }.data_dir_with(config.as_deref())
}

/// Where the binary is or would be installed, and whether it belongs to a package.
pub(super) fn installed_binary() -> (&'static Path, bool) {
    let layout = layout();
    (layout.binary, layout.package.is_some())
}

/// Stops and removes the services of the installed binary.
pub(super) fn remove_services(errors: &mut Vec<String>) {
    service::remove_all(&layout(), errors);
}

/// The value that the only installed service gives a flag.
pub(super) fn installed_setting(long: &str, short: Option<char>, variable: &str) -> Option<String> {
    let (layout, long) = (layout(), format!("--{long}"));
    let [unit] = &layout.units()[..] else { return None };
    layout.setting(unit, &long, short.map(|letter| format!("-{letter}")).as_deref(), variable)
}

/// A service of systemd, whose name ends in `.service`, or of OpenRC.
pub(super) struct InstalledService {
    pub name: String,
    /// Those behind the name of the program.
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

/// The service of the instance in `data_dir`.
pub(super) fn installed_service(data_dir: &Path) -> Option<InstalledService> {
    let (layout, instance) = (Layout { syntax: Syntax::Lenient, ..layout() }, Instance::of(data_dir));
    let is_own = |unit: &String| layout.data_dir_of(unit).is_ok_and(|dir| Instance::of(&dir) == instance);
    let name = layout.units().into_iter().find(is_own)?;
    Some(InstalledService { arguments: layout.start(&name)?, environment: layout.environment(&name), name })
}

/// Runs the command.
pub fn run(args: UninstallArgs) -> anyhow::Result<ExitCode> {
    if !nix::unistd::geteuid().is_root() {
        bail!("uninstall needs root: run it with sudo");
    }
    let layout = layout();
    let named = std::env::var_os("CORACLE_DATA_DIR").filter(|value| !value.is_empty()).map(PathBuf::from);
    let is_instance_only = args.data_dir.is_some();
    let Target { data_dir, installed, others } = match args.data_dir {
        Some(data_dir) => Target { data_dir, installed: false, others: Vec::new() },
        None => layout.target(Selection { data_dir: named.clone(), config: args.config.clone() })?,
    };
    let (units, mut whole) = (layout.units(), installed);
    if units.is_empty() && !is_instance_only {
        let record = Record::read(layout.binary, args.keep_data);
        if installed && named.is_none() {
            record.refuse_guess(layout.binary, &data_dir)?;
        }
        whole = (installed || record.confirms(&data_dir)) && record.other_instance(&data_dir).is_none();
    }
    // A record does not show who uses `/etc/coracle`: it may be an instance or a binary in the usual place.
    let is_alone = || {
        [BINARY, OTHER_BINARY].map(Path::new).contains(&layout.binary)
            && layout.data_dir_with(None).is_ok_and(|dir| !record::is_active(&dir))
    };
    let owns_settings = whole && (installed || is_alone());
    let (existed, has_run) = (data_dir.exists(), coracle_node::lock::pid_file(&data_dir).exists());
    if !whole && !existed {
        bail!("the data directory {:?} does not exist; nothing was removed", data_dir.display());
    }
    super::migrate::require_none(&data_dir)?;
    let exclusive = data_dir == layout.data_dir;
    if !exclusive && !whole && !data::holds_instance(&data_dir) {
        bail!("the data directory {:?} contains no Coracle instance; nothing was removed", data_dir.display());
    }
    let replaces_k3s = crate::configuration::k3s::replaces_k3s();
    let has_k3s = K3S_TRACES.iter().any(|name| data_dir.join(name).exists());
    if replaces_k3s && has_k3s && !args.keep_data {
        bail!("k3s also has its data in {:?}; nothing was removed: use --keep-data", data_dir.display());
    }
    // k3s's installer replaces this link.
    let owns_k3s_files = replaces_k3s && is_own_link(&layout.binary.with_file_name("k3s"));
    if warn_of_lost_majority(&data_dir)? && args.keep_data {
        terminal::consent_if_attended(args.yes, "This server will stop, and keep its data.")?;
    }
    let run_dir = Instance::of(&data_dir).run_dir();
    let agent_dir = data_dir.join("agent");
    let trusts_records = may_follow_records(&data_dir);
    let data = (!args.keep_data).then(|| {
        let assumed = || whole.then(|| Invocation::assume(&data_dir, args.config.as_deref()));
        let storage =
            Invocation::find(&data_dir).or_else(assumed).and_then(|it| it.value("default-local-storage-path"));
        Data::new(&data_dir, exclusive, storage.map(PathBuf::from))
    });
    let mut confirmed = terminal::Confirmed::default();
    let mut require_consent = || {
        let Some(data) = data.as_ref().filter(|_| !args.yes) else { return anyhow::Ok(()) };
        loop {
            let volumes = data.volumes(trusts_records);
            if !confirmed.prompt(&consequence(&data_dir, owns_settings, !volumes.is_empty()), volumes)? {
                return Ok(());
            }
        }
    };
    require_consent()?;
    let mut errors = Vec::new();
    if trusts_records && belongs_to_another_user(&agent_dir) {
        // This run removes the run directory, so the new owner tells a later run that the records are trusted.
        if let Err(error) = std::os::unix::fs::lchown(&agent_dir, Some(0), None) {
            println!(
                "{} cannot be given to root ({error}), so a later run will not follow its records",
                agent_dir.display()
            );
        }
    }
    if fence::running_watchdog(&run_dir).is_some() {
        // Without an agent, the watchdog is stopped below.
        let _ = coracle_kubelet::shutdown::request::end_fenced_pods(&run_dir);
    }
    if whole {
        // The files of the services are the only record of their settings. Those of a package stay.
        if args.keep_data && layout.package.is_none() {
            units.iter().filter_map(|unit| reminder(&layout, unit)).for_each(|text| println!("{text}"));
        }
        service::remove_all(&layout, &mut errors);
    }
    stop_server(&data_dir, &mut errors);
    // A server that starts now would mount its run directory again. A failed disk cannot be locked, and must not stop the cleanup.
    let lock = owns_pid_file(&data_dir).then(|| DataDirLock::take(&data_dir));
    let (watchdog, before) = (fence::running_watchdog(&run_dir), errors.len());
    if trusts_records {
        remove_pods(&data_dir, &mut errors);
    } else {
        println!(
            "{} does not belong to root, so what it records outside the data directory stays: \
             look for pod logs (by default in /var/log/pods and /var/log/containers), \
             and for deleted volumes in `.deleted` beside the volumes on other disks",
            agent_dir.display()
        );
    }
    // A fenced pod that may be left must not outlast its lease.
    let is_stopped =
        |device: &PathBuf| errors.len() == before && Watchdog::open(device).and_then(Watchdog::stop).is_ok();
    if let Some(device) = watchdog.filter(|device| !is_stopped(device)) {
        errors.push(format!("the watchdog {device:?} still runs, and will reset this machine"));
    }
    if trusts_records {
        errors.extend(hidden::uninstall(&agent_dir.join("pods")).iter().map(ToString::to_string));
        mounts::unmount_pods(&data_dir, &mut errors);
    }
    // Only now can no more volumes appear.
    if require_consent().is_err() {
        errors.push(format!("the instance is stopped, and keeps its data in {}", data_dir.display()));
        return Ok(fail(&errors));
    }
    if trusts_records && !args.keep_data {
        mounts::unmount_drivers(&data_dir, &mut errors);
        errors.extend(DeletedVolumes::load(&agent_dir).uninstall().iter().map(ToString::to_string));
    }
    standard_dirs::release(&data_dir, owns_settings);
    // On NFS, an open file keeps its directory from being removed.
    drop(lock);
    if let Some(data) = data {
        if let Some(kubeconfig) = own_kubeconfig(&data_dir) {
            remove_unmounted(&kubeconfig, &mut errors);
        }
        let snapshots = Memo::read(&data_dir).snapshots.map(|settings| settings.dir);
        let left = data.remove(Vec::from_iter(snapshots), &mut errors);
        left.iter().chain(&others).for_each(|place| report_left(place));
        if owns_settings && owns_k3s_files {
            remove_unmounted(Path::new("/etc/rancher/k3s"), &mut errors);
            for unit in units {
                remove(&layout.environment_of(&unit.replacen("coracle", "k3s", 1)), &mut errors);
            }
        }
        let settings = Path::new(KUBECONFIG).parent().unwrap_or(Path::new("/etc/coracle"));
        if owns_settings {
            remove_unmounted(settings, &mut errors);
            remove(coracle_migrate::switch::journal::DIRECTORY.as_ref(), &mut errors);
        } else if whole && settings.exists() {
            report_left(settings);
        }
    }
    // As long as the binary stays, so does its record, which keeps a later run from the default data directory.
    if whole {
        record::remove_dangling(layout.binary, args.keep_data, &mut errors);
    }
    match layout.package.as_ref().map(Package::remove_command) {
        Some(Some(command)) if whole => println!("the binary and the services belong to a package: run `{command}`"),
        None if whole => {
            for link in ["k3s", super::kubectl::NAME].map(|name| layout.binary.with_file_name(name)) {
                if is_own_link(&link) {
                    remove(&link, &mut errors);
                }
            }
            remove(layout.binary, &mut errors);
            if let Some(own) = std::env::current_exe().ok().filter(|own| own.exists()) {
                println!("not removed, because no installation records it: {}", terminal::escape(own.display()));
            }
        }
        _ => {}
    }
    // Shared by all instances: it goes with the last one.
    if std::fs::remove_dir("/run/coracle").is_ok()
        && let Err(error) = coracle_runtime::apparmor::unload_default()
    {
        errors.push(format!("unload the AppArmor profile: {error}"));
    }
    if errors.is_empty() {
        let outcome = match args.keep_data {
            true if has_run => "stopped the instance and kept its data",
            false if existed => "removed the instance",
            _ => "no instance has run",
        };
        println!("{outcome} in {}", data_dir.display());
        return Ok(ExitCode::SUCCESS);
    }
    Ok(fail(&errors))
}

fn reminder(layout: &Layout<'_>, unit: &str) -> Option<String> {
    let variables = std::fs::read_to_string(layout.environment_of(unit)).unwrap_or_default();
    super::install::reminder(&layout.start(unit)?, &variables, &layout.data_dir_of(unit).ok()?)
}

fn fail(errors: &[String]) -> ExitCode {
    errors.iter().for_each(terminal::print_error);
    ExitCode::FAILURE
}

fn is_own_link(link: &Path) -> bool {
    link.read_link().is_ok_and(|target| target == Path::new("coracle"))
}

/// Removes the pods of a stopped instance, with their network and logs.
pub(super) fn remove_pods(data_dir: &Path, errors: &mut Vec<String>) {
    let instance = Instance::of(data_dir);
    // This is decided first, because the run directory is removed below.
    let trusts_records = may_follow_records(data_dir);
    let report = |errors: &mut Vec<String>, error: anyhow::Error| errors.push(explain(error.as_ref()));
    // This comes first, because the pods of a frozen volume cannot end.
    for error in coracle_replicas::uninstall(data_dir) {
        report(errors, error.into());
    }
    if let Err(error) = coracle_agent::cri::leave::purge(&instance, &data_dir.join("agent")) {
        report(errors, error.into());
    }
    for error in coracle_runtime::purge(&instance.run_dir(), &instance.scoped_name()) {
        report(errors, error.into());
    }
    for error in coracle_network::teardown(instance.id(), &data_dir.join("agent")) {
        report(errors, error.into());
    }
    if trusts_records {
        for error in coracle_kubelet::setup::pod_logs::purge(&data_dir.join("agent/pods")) {
            errors.push(format!("remove the logs of a pod: {error}"));
        }
    }
    coracle_kubelet::deleted_pods::purge(&data_dir.join("agent"));
    errors.extend(csi::root::purge(&data_dir.join("agent/pods")).iter().map(ToString::to_string));
}

/// Stops the process of an instance, and its service until the next boot.
pub(super) fn stop_instance(data_dir: &Path, errors: &mut Vec<String>) {
    service::stop(&layout(), data_dir);
    stop_server(data_dir, errors);
}

/// The kubeconfig that the server wrote for its user, unless another cluster has written there since.
pub(super) fn own_kubeconfig(data_dir: &Path) -> Option<PathBuf> {
    let path = std::fs::read_link(user_kubeconfig_link(data_dir)).ok()?;
    let authority = |path: &Path| {
        let text = std::fs::read_to_string(path).ok()?;
        text.lines().map(str::trim).find(|line| line.starts_with("certificate-authority-data:")).map(str::to_owned)
    };
    let ours = authority(&admin_kubeconfig(data_dir))?;
    (authority(&path)? == ours).then_some(path)
}

/// Ends where the volumes are listed.
fn consequence(data_dir: &Path, owns_settings: bool, has_volumes: bool) -> String {
    let settings = if owns_settings { ", and /etc/coracle" } else { "" };
    let volumes = if has_volumes { " So will the data of these volumes:" } else { "" };
    let data_dir = terminal::escape(data_dir.display());
    format!(
        "The instance in {data_dir} will be deleted for good, with its keys, state and snapshots{settings}.{volumes}"
    )
}

pub(super) fn report_left(place: &Path) {
    println!("not removed, and may hold data or keys: {}", terminal::escape(place.display()));
}

/// Returns whether the other servers depend on this one.
fn warn_of_lost_majority(data_dir: &Path) -> anyhow::Result<bool> {
    // Reading the identity may repair its file.
    if !owns_pid_file(data_dir) {
        return Ok(false);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let Some(LostMajority { server, voters, running }) = runtime.block_on(majority_without(data_dir)) else {
        return Ok(false);
    };
    terminal::print_error(format_args!(
        "without this server the cluster has no majority ({running} of {voters} servers), so its API stops.\n\
         To keep the cluster, first start all servers and run `coracle member remove {server}` on another one.\n\
         Afterwards, start the other servers, or if they are too few run `coracle server --cluster-reset` on one."
    ));
    Ok(true)
}

fn stop_server(data_dir: &Path, errors: &mut Vec<String>) {
    let Some(pid) = DataDirLock::holder(data_dir) else { return };
    println!("stopping the process with pid {pid}");
    let begin = Instant::now();
    let mut signal = Signal::SIGTERM;
    // A server that restarts in place releases the lock for a moment, and loses a signal that it has not handled yet.
    while is_running(pid) || DataDirLock::holder(data_dir) == Some(pid) {
        if begin.elapsed() > STOP_TIMEOUT {
            signal = Signal::SIGKILL;
        }
        if begin.elapsed() > 2 * STOP_TIMEOUT {
            errors.push(format!("the process with pid {pid} did not stop"));
            return;
        }
        let _ = kill(Pid::from_raw(pid), signal);
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Locking writes the pid file. In another user's directory it could be a link to any file.
pub(super) fn owns_pid_file(data_dir: &Path) -> bool {
    let is_own = |path: &Path| path.symlink_metadata().is_ok() && !belongs_to_another_user(path);
    coracle_node::lock::pid_file(data_dir).ancestors().take_while(|path| path.starts_with(data_dir)).all(is_own)
}

/// The agent's records name files and mounts anywhere. Those of another user count only if root has run the instance,
/// and has thus trusted them already.
fn may_follow_records(data_dir: &Path) -> bool {
    !belongs_to_another_user(&data_dir.join("agent")) || Instance::of(data_dir).run_dir().exists()
}

/// A link counts by its own owner.
fn belongs_to_another_user(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|it| it.uid() != nix::unistd::geteuid().as_raw())
}

fn is_running(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['Z', 'X']))
}

fn remove(path: &Path, errors: &mut Vec<String>) {
    match coracle_host::tree::remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => errors.push(format!("remove {}: {error}", path.display())),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_pid_file_in_a_directory_of_another_user_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        drop(super::DataDirLock::take(dir.path()).unwrap());
        assert!(super::owns_pid_file(dir.path()));
        std::os::unix::fs::chown(dir.path(), Some(65_534), None).unwrap();
        assert!(!super::owns_pid_file(dir.path()));
    }
}
