//! Metrics of the process. All components of a machine share it.

use coracle_apimachinery::kubernetes::GIT_VERSION;
use coracle_apimachinery::metrics::Text;

/// Writes all of them, for the one component that stands for the process.
pub fn write(text: &mut Text) {
    write_standard(text);
    let version = coracle_apimachinery::release::stamp().version.as_str();
    text.gauge("coracle_build_info", "Always 1, labelled with the running release.", &[("version", version)], 1);
    crate::supervision::write_metrics(text);
}

/// Writes what dashboards expect of every component of Kubernetes.
pub fn write_standard(text: &mut Text) {
    text.gauge("kubernetes_build_info", "Always 1, labelled with the version.", &[("git_version", GIT_VERSION)], 1);
    write_usage(text);
}

/// Writes CPU time, memory and open files; see proc_pid_stat(5).
pub(super) fn write_usage(text: &mut Text) {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/self/{file}")).unwrap_or_default();
    let stat = read("stat");
    // The name in brackets may hold anything.
    let fields: Vec<u64> = stat
        .rsplit_once(')')
        .map(|(_, rest)| rest.split_whitespace().map(|field| field.parse().unwrap_or(0)).collect())
        .unwrap_or_default();
    let field = |number: usize| fields.get(number - 3).copied().unwrap_or(0);
    #[allow(clippy::cast_precision_loss, reason = "the format's numbers are floats")]
    let seconds = |ticks: u64| ticks as f64 / 100.0;
    let boot = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let boot = boot.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<f64>().ok()).unwrap_or(0.0);
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    for (name, kind, help, value) in [
        (
            "process_cpu_seconds_total",
            "counter",
            "Total user and system CPU time spent in seconds.",
            seconds(field(14) + field(15)),
        ),
        (
            "process_start_time_seconds",
            "gauge",
            "Start time of the process since unix epoch in seconds.",
            boot + seconds(field(22)),
        ),
    ] {
        text.metric(name, kind, help);
        text.sample(name, &[], value);
    }
    let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok().flatten();
    let page = page.and_then(|size| u64::try_from(size).ok()).unwrap_or(4096);
    text.metric("process_resident_memory_bytes", "gauge", "Resident memory size in bytes.");
    text.sample("process_resident_memory_bytes", &[], field(24) * page);
    text.metric("process_open_fds", "gauge", "Number of open file descriptors.");
    text.sample("process_open_fds", &[], open);
}
