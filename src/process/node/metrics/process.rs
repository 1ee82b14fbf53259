//! Metrics of the process. All components of a machine share it.

use coracle_apimachinery::kubernetes::GIT_VERSION;
use coracle_apimachinery::metrics::Text;
use coracle_tasks::memory::Component;

/// Writes all of them, for the one component that stands for the process.
pub fn write(text: &mut Text) {
    write_standard(text);
    let version = coracle_apimachinery::release::stamp().version.as_str();
    text.gauge("coracle_build_info", "Always 1, labelled with the running release.", &[("version", version)], 1);
    crate::supervision::write_metrics(text);
    write_memory(text, &std::fs::read_to_string("/proc/self/status").unwrap_or_default());
}

/// Writes the allocated memory in `status` (see proc_pid_status(5)), and who holds it.
fn write_memory(text: &mut Text, status: &str) {
    const NAME: &str = "coracle_memory_bytes";
    coracle_apimachinery::client::usage::write(text);
    text.metric(NAME, "gauge", "Estimated memory that each component holds.");
    let mut attributed = 0;
    for component in Component::ALL {
        let bytes = component.bytes() as u64;
        attributed += bytes;
        text.sample(NAME, &[("component", component.name())], bytes);
    }
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    let Some(kibibytes) = field.and_then(|number| number.trim().parse::<u64>().ok()) else { return };
    let allocated = kibibytes * 1024;
    text.sample(NAME, &[("component", "other")], allocated.saturating_sub(attributed));
    text.gauge("coracle_memory_allocated_bytes", "Resident memory without the pages of files.", &[], allocated);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_components_add_up_to_the_allocated_memory_and_are_documented() {
        let _charge = Component::Scheduler.charge(1000);
        let mut text = Text::default();
        write_memory(&mut text, "VmRSS:\t 9000000 kB\nRssAnon:\t 1000000 kB\n");
        let text = text.finish();
        assert!(text.contains("\ncoracle_memory_allocated_bytes 1024000000\n"), "{text}");
        let mut sum = 0;
        for sample in text.lines().filter_map(|line| line.strip_prefix("coracle_memory_bytes{component=\"")) {
            let (name, bytes) = sample.split_once("\"} ").unwrap();
            assert!(include_str!("../../../../docs/monitoring.md").contains(&format!("| `{name}` |")), "{name}");
            sum += bytes.parse::<u64>().unwrap();
        }
        assert_eq!(sum, 1_024_000_000);
    }
}
