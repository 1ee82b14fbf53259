//! The parts of a report that need no running server.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use coracle_common::child::command;
use coracle_common::findings;
use coracle_node::lock::{DataDirLock, pid_file};

use super::part::{MAX_PART, Part, Sink};
use crate::cli::client::Instance;
use crate::cli::invocation::Invocation;
use crate::cli::{kubectl, stopped, uninstall};

/// The name of the part that lists the settings.
pub(super) const SETTINGS: &str = "settings.txt";
const SYSTEM_FILES: [&str; 12] = [
    "/proc/version",
    "/etc/os-release",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/swaps",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/sys/fs/file-nr",
    "/sys/fs/cgroup/cgroup.controllers",
    "/sys/kernel/security/lsm",
];
const NETWORK_FILES: [&str; 6] = [
    "/etc/resolv.conf",
    "/proc/net/dev",
    "/proc/sys/net/ipv4/ip_forward",
    "/proc/sys/net/ipv6/conf/all/forwarding",
    "/proc/sys/net/netfilter/nf_conntrack_count",
    "/proc/sys/net/netfilter/nf_conntrack_max",
];
/// The name of a part and its command line.
const NETWORK_COMMANDS: [(&str, &str); 5] = [
    ("addresses", "ip -details address"),
    ("routes", "ip route show table all"),
    ("rules", "ip rule"),
    ("listeners", "ss -lntup"),
    ("nftables", "nft list ruleset"),
];
const JOURNAL_LINES: &str = "--lines=5000";
/// Bytes from the end of a log file.
const LOG_TAIL: u64 = MAX_PART as u64 / 2;
/// Entries of one directory whose sizes are listed.
const MAX_ENTRIES: usize = 200;

/// Everything but the logs.
pub(super) fn parts(instance: &Instance, invocation: Invocation) -> Vec<Part> {
    let own = |name: &str, description: &str, words: &[&str]| {
        let mut command = command("/proc/self/exe");
        command.args(words).env_remove("KUBECONFIG");
        if words != ["version"] {
            command.arg("--data-dir").arg(&instance.data_dir);
            command.args(instance.config.iter().flat_map(|path| [Path::new("--config"), path]));
        }
        Part::new(name, description, move |sink| sink.run(&mut command))
    };
    let local = |name: &str, description: &str, collect: fn(&Path, &Sink) -> anyhow::Result<()>| {
        let data_dir = instance.data_dir.clone();
        Part::new(name, description, move |sink| collect(&data_dir, sink))
    };
    let mut parts = vec![
        own("version.txt", "coracle version", &["version"]),
        own("status.txt", "coracle status --verbose", &["status", "--verbose"]),
        own("status.json", "coracle status -o json", &["status", "-o", "json"]),
        own("check-config.txt", "coracle check-config", &["check-config"]),
        Part::new(SETTINGS, "the settings and their sources", move |sink| {
            let mut configuration = invocation.load()?;
            // A refused value is hidden in the list only if the report has its error, and the logs may lack that.
            let refusal = configuration.check().err().map(|error| format!("refused={error:#}"));
            configuration.listing().iter().chain(&refusal).try_for_each(|line| sink.add(line))
        }),
        local("findings.json", "the faults that the process last recorded", last_findings),
        local("last-error.txt", "the error that ended the last run, if any", last_error),
        local("system.txt", "kernel, distribution, memory, load and disk", system),
        local("process.txt", "memory, limits and threads of the process", process),
        local("sizes.txt", "sizes in the data directory", sizes),
        Part::new("network/kernel.txt", "resolver, counters and forwarding", |sink| files(&NETWORK_FILES, sink)),
    ];
    for (name, line) in NETWORK_COMMANDS {
        parts.push(Part::new(&format!("network/{name}.txt"), line, move |sink| {
            program(line.split(' ').collect(), sink)
        }));
    }
    parts
}

/// The places where the instance logs. A part fails if there is none.
pub(super) fn logs(data_dir: &Path, invocation: &Invocation, named: Option<&Path>) -> Vec<Part> {
    let (pid, unit) =
        (DataDirLock::holder(data_dir), uninstall::installed_service(data_dir).map(|service| service.name));
    let stderr = pid.and_then(|pid| fs::read_link(format!("/proc/{pid}/fd/2")).ok());
    let configured = invocation.value("log").map(PathBuf::from);
    // Those of install.sh and of the packages.
    let installed = [data_dir.join(invocation.role.name()).join("coracle.log")];
    let packaged = unit.as_ref().map(|unit| PathBuf::from(format!("/var/log/{unit}.log")));
    let found = configured.into_iter().chain(stderr.clone()).chain(installed).chain(packaged);
    // A link such as /dev/stdout means another file in this process.
    let found = found.filter(|path| path.is_file() && !path.starts_with("/dev"));
    let (mut parts, mut seen) = (Vec::new(), Vec::new());
    for path in named.map(Path::to_owned).into_iter().chain(found) {
        let path = path.canonicalize().unwrap_or(path);
        if !seen.contains(&path) {
            seen.push(path.clone());
            let name = if parts.is_empty() { "log.txt".to_owned() } else { format!("log-{}.txt", seen.len()) };
            parts.push(Part::new(&name, &format!("the end of {}", path.display()), move |sink| tail(&path, sink)));
        }
    }
    let has_socket = stderr.is_some_and(|target| target.to_string_lossy().starts_with("socket:"));
    let of_process = pid.filter(|_| has_socket).map(|pid| format!("_PID={pid}"));
    if let Some(selector) =
        unit.filter(|unit| unit.ends_with(".service")).map(|unit| format!("--unit={unit}")).or(of_process)
    {
        parts.push(Part::new("journal.txt", "the end of the journal of the service", move |sink| {
            program(vec!["journalctl", "--no-pager", "--output=short-iso", JOURNAL_LINES, &selector], sink)
        }));
    }
    if parts.is_empty() {
        parts.push(Part::new("log.txt", "the log", |_| bail!("no log was found; name its file with --log-file")));
    }
    parts
}

fn program(words: Vec<&str>, sink: &Sink) -> anyhow::Result<()> {
    let (name, arguments) = words.split_first().context("the command is empty")?;
    let path = kubectl::find(name).with_context(|| format!("{name} is not installed"))?;
    sink.run(command(path).args(arguments))
}

fn tail(path: &Path, sink: &Sink) -> anyhow::Result<()> {
    let mut file = BufReader::new(File::open(path).with_context(|| format!("open {}", path.display()))?);
    if let Some(start) = file.get_ref().metadata()?.len().checked_sub(LOG_TAIL) {
        file.seek(SeekFrom::Start(start))?;
        file.skip_until(b'\n')?;
    }
    sink.copy(&mut file)
}

fn files(paths: &[&str], sink: &Sink) -> anyhow::Result<()> {
    for path in paths {
        sink.add(&format!("== {path}"))?;
        match File::open(path).map_err(anyhow::Error::from).and_then(|mut file| sink.copy(&mut file)) {
            Ok(()) => {}
            Err(error) => sink.add(&error.to_string())?,
        }
    }
    Ok(())
}

fn last_findings(data_dir: &Path, sink: &Sink) -> anyhow::Result<()> {
    let run_dir = coracle_common::instance::Instance::of(data_dir).run_dir();
    let pid = fs::read_to_string(pid_file(data_dir)).ok().and_then(|text| text.trim().parse().ok());
    let report = pid.and_then(|pid| findings::read_file(&run_dir, pid));
    sink.add(&serde_json::to_string(&report.context("the last run has left none")?)?)
}

fn last_error(data_dir: &Path, sink: &Sink) -> anyhow::Result<()> {
    match File::open(stopped::last_error(data_dir)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        file => sink.copy(&mut file?),
    }
}

fn system(data_dir: &Path, sink: &Sink) -> anyhow::Result<()> {
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    sink.add(&format!("architecture: {}\nprocessors: {processors}", std::env::consts::ARCH))?;
    sink.add(&format!("process 1: {}", fs::read_to_string("/proc/1/comm").unwrap_or_default()))?;
    files(&SYSTEM_FILES, sink)?;
    let path = data_dir.canonicalize().with_context(|| data_dir.display().to_string())?;
    let (disk, mounts) = (coracle_common::room::measure(&path)?, fs::read_to_string("/proc/self/mounts")?);
    // Only the type: the source and the options of a network file system can name credentials.
    let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(1).zip(line.split(' ').nth(2)));
    let kind = mounts.filter(|(point, _)| path.starts_with(point)).max_by_key(|(point, _)| point.len());
    sink.add(&format!("== {}\nfile system: {}", path.display(), kind.unwrap_or_default().1))?;
    sink.add(&format!("bytes: {} of {} available", disk.available.bytes, disk.capacity.bytes))?;
    sink.add(&format!("inodes: {} of {} available", disk.available.inodes, disk.capacity.inodes))
}

fn process(data_dir: &Path, sink: &Sink) -> anyhow::Result<()> {
    let Some(pid) = DataDirLock::holder(data_dir) else { return sink.add("no process is running") };
    files(
        &["status", "limits", "cgroup", "io"].map(|name| format!("/proc/{pid}/{name}")).each_ref().map(String::as_str),
        sink,
    )?;
    sink.add(&format!("== open files\n{}", fs::read_dir(format!("/proc/{pid}/fd"))?.count()))?;
    sink.add("== threads, and where they wait")?;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        let [name, place] =
            ["comm", "wchan"].map(|name| fs::read_to_string(thread.path().join(name)).unwrap_or_default());
        sink.add(&format!("{} {} {place}", thread.file_name().display(), name.trim()))?;
    }
    Ok(())
}

/// Two levels, which name no file in a volume.
fn sizes(data_dir: &Path, sink: &Sink) -> anyhow::Result<()> {
    let children = |folder: &Path| -> std::io::Result<std::collections::BTreeSet<PathBuf>> {
        Ok(fs::read_dir(folder)?.flatten().take(MAX_ENTRIES).map(|entry| entry.path()).collect())
    };
    for top in children(data_dir).with_context(|| data_dir.display().to_string())? {
        for path in children(&top).unwrap_or_else(|_| [top].into()) {
            let name = path.strip_prefix(data_dir).unwrap_or(&path);
            sink.add(&format!("{:>10} KiB  {}", blocks(&path, sink)? / 2, name.display()))?;
        }
    }
    Ok(())
}

/// Blocks of 512 bytes, without what is mounted below `root`.
fn blocks(root: &Path, sink: &Sink) -> anyhow::Result<u64> {
    let Ok(found) = root.metadata() else { return Ok(0) };
    let (mut total, mut folders) = (found.blocks(), vec![root.to_owned()]);
    while let Some(folder) = folders.pop() {
        sink.check_deadline()?;
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Some(metadata) = entry.metadata().ok().filter(|metadata| metadata.dev() == found.dev()) else {
                continue;
            };
            total += metadata.blocks();
            folders.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    Ok(total)
}
