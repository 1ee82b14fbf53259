//! `/metrics/cadvisor`: containers and the machine under the names and labels that cAdvisor gives them.

use std::os::unix::fs::MetadataExt;

use coracle_apimachinery::metrics::{MEDIA_TYPE, Text};
use coracle_runtime::block_io::device_name;
use coracle_runtime::cgroup::weight::Scale;
use http::Response;
use nix::sys::stat::{major, minor};

use super::sample::{Cgroup, Sample, field, proc, seconds};
use super::stats::{Families, Series};
use super::{Body, Refusal};
use crate::context::Context;
use crate::worker::PodStatuses;

/// Queries select a pod's traffic by `image!=""`, because upstream counts it for the pause container.
const SANDBOX_IMAGE: &str = "coracle.local/pause";

/// Metrics that are one number of a file: the name, then `FILE[:KEY][/DIVISOR]` in versions 1 and 2, or `-`.
const FILES: &str = "\
cpu_user_seconds_total cpuacct.stat:user/1e2 cpu.stat:user_usec/1e6
cpu_system_seconds_total cpuacct.stat:system/1e2 cpu.stat:system_usec/1e6
cpu_cfs_periods_total cpu.stat:nr_periods cpu.stat:nr_periods
cpu_cfs_throttled_periods_total cpu.stat:nr_throttled cpu.stat:nr_throttled
cpu_cfs_throttled_seconds_total cpu.stat:throttled_time/1e9 cpu.stat:throttled_usec/1e6
memory_cache memory.stat:total_cache memory.stat:file
memory_mapped_file memory.stat:total_mapped_file memory.stat:file_mapped
memory_total_active_file_bytes memory.stat:total_active_file memory.stat:active_file
memory_total_inactive_file_bytes memory.stat:total_inactive_file memory.stat:inactive_file
memory_kernel_usage memory.kmem.usage_in_bytes memory.stat:kernel
memory_max_usage_bytes memory.max_usage_in_bytes memory.peak
memory_failcnt memory.failcnt memory.events:max
oom_events_total memory.oom_control:oom_kill memory.events:oom_kill
spec_memory_reservation_limit_bytes memory.soft_limit_in_bytes memory.min
spec_memory_swap_limit_bytes memory.memsw.limit_in_bytes memory.swap.max
threads_max pids.max pids.max
spec_cpu_shares cpu.shares -
spec_cpu_period cpu.cfs_period_us -";

/// Responds to a scrape.
///
/// # Errors
/// The runtime does not respond.
pub async fn metrics(context: &Context, statuses: &PodStatuses) -> Result<Response<Body>, Refusal> {
    let device = context.config.data_dir.metadata().map_or(0, |data| data.dev());
    let disk = device_name(&format!("{}:{}", major(device), minor(device)));
    Sample::take(context, statuses).await?.respond(MEDIA_TYPE, Box::new(move |sample| render(sample, &disk))).await
}

fn render(sample: &Sample, disk: &str) -> String {
    let mut families = Families::default();
    let pods = sample.pods.iter().flat_map(|pod| sample.of_pod(pod));
    for cgroup in [sample.root()].into_iter().chain(sample.groups()).chain(pods) {
        let (sandbox, namespace, pod) =
            cgroup.pod.map_or(("", "", ""), |pod| (&*pod.id, &*pod.metadata.namespace, &*pod.metadata.name));
        let name = cgroup.container.map_or("", |container| container.id.as_str());
        // Without the instance's own cgroup, for queries such as `id=~"/kubepods.*"`.
        let id = match &cgroup.usage.path {
            Some(path) => format!("/{}", &path[path.find("kubepods").unwrap_or(0)..]),
            None => format!("/kubepods/{sandbox}/{name}"),
        };
        let sandbox_id = format!("{id}/{sandbox}");
        let labels = vec![
            ("id", &*id),
            ("image", cgroup.image),
            ("name", name),
            ("container", cgroup.name),
            ("namespace", namespace),
            ("pod", pod),
        ];
        let mut series = Series { families: &mut families, prefix: "container", labels, at: cgroup.usage.at };
        counters(&mut series, &cgroup);
        files(&mut series, &cgroup);
        storage(&mut series, &cgroup, sample, disk);
        if cgroup.pod.is_some() {
            series.labels[..3].copy_from_slice(&[("id", &*sandbox_id), ("image", SANDBOX_IMAGE), ("name", sandbox)]);
        }
        network(&mut series, &cgroup);
    }
    let mut text = families.finish();
    machine(&mut text, sample);
    text.finish()
}

fn counters(series: &mut Series<'_>, cgroup: &Cgroup<'_>) {
    let usage = &cgroup.usage;
    series.add("cpu_usage_seconds_total", &[("cpu", "total")], Some(usage.cpu.as_secs_f64()));
    series.add("last_seen", &[], Some(seconds(usage.at).floor()));
    series.add("start_time_seconds", &[], cgroup.started.map(seconds));
    let values = [
        ("memory_usage_bytes", usage.memory_usage_bytes),
        ("memory_working_set_bytes", usage.memory_working_set_bytes),
        ("memory_rss", usage.memory_rss_bytes),
        ("memory_swap", usage.memory_swap_bytes),
        ("spec_memory_limit_bytes", usage.memory_limit_bytes.unwrap_or(0)),
        ("threads", usage.process_count),
        ("processes", cgroup.read("cgroup.procs").lines().count() as u64),
    ];
    series.add_all(&[], &values);
    for scope in ["container", "hierarchy"] {
        for (kind, count) in [("pgfault", usage.page_faults), ("pgmajfault", usage.major_page_faults)] {
            series.add_all(&[("failure_type", kind), ("scope", scope)], &[("memory_failures_total", count)]);
        }
    }
}

/// One source of [`FILES`]. No limit is 0, as in cAdvisor.
fn number(cgroup: &Cgroup<'_>, source: &str) -> Option<f64> {
    let (source, divisor) = source.split_once('/').unwrap_or((source, "1"));
    let (file, key) = source.split_once(':').map_or((source, String::new()), |(file, key)| (file, format!("{key} ")));
    let text = cgroup.read(file);
    let value = if text == "max\n" { 0 } else { field(&text, &key)? };
    Some(if value < 1 << 62 { value as f64 / divisor.parse::<f64>().ok()? } else { 0.0 })
}

fn files(series: &mut Series<'_>, cgroup: &Cgroup<'_>) {
    let is_v2 = cgroup.is_v2();
    let limit = cgroup.read(if is_v2 { "cpu.max" } else { "cpu.cfs_quota_us" });
    let quota = field(&limit, "");
    series.add("spec_cpu_quota", &[], quota.map(|quota| quota as f64));
    for line in FILES.lines().filter(|line| quota.is_some() || !line.starts_with("cpu_cfs")) {
        let mut words = line.split(' ');
        if let (Some(name), Some(source)) = (words.next(), words.nth(usize::from(is_v2))) {
            series.add(name, &[], number(cgroup, source));
        }
    }
    if !is_v2 {
        return;
    }
    series.add("spec_cpu_period", &[], limit.split_whitespace().nth(1).and_then(|period| period.parse().ok()));
    let scale = if cgroup.container.is_some() { Scale::Quadratic } else { Scale::Linear };
    series.add("spec_cpu_shares", &[], number(cgroup, "cpu.weight").map(|weight| scale.shares(weight)));
    for resource in ["cpu", "memory", "io"] {
        for (line, name) in [("some", "waiting"), ("full", "stalled")] {
            let total = cgroup.pressure(resource, line, "total").and_then(|micros| Some(micros.as_f64()? / 1e6));
            series.add(&format!("pressure_{resource}_{name}_seconds_total"), &[], total);
        }
    }
}

fn storage(series: &mut Series<'_>, cgroup: &Cgroup<'_>, sample: &Sample, device: &str) {
    let (disk, layer) = (&sample.disk, cgroup.container.map(|container| container.writable_layer.used_bytes));
    if let Some(used) = layer.or(cgroup.is_root().then_some(disk.used_bytes)) {
        let values = [
            ("fs_usage_bytes", used),
            ("fs_limit_bytes", disk.capacity_bytes),
            ("fs_inodes_free", disk.inodes_free),
            ("fs_inodes_total", disk.inodes),
        ];
        series.add_all(&[("device", device)], &values);
    }
    for (number, io) in &cgroup.usage.block_io {
        let (device, (major, minor)) = (device_name(number), number.split_once(':').unwrap_or_default());
        let values = [
            ("fs_reads_total", io.reads),
            ("fs_writes_total", io.writes),
            ("fs_reads_bytes_total", io.read_bytes),
            ("fs_writes_bytes_total", io.written_bytes),
        ];
        series.add_all(&[("device", &device)], &values);
        for (operation, bytes) in [("Read", io.read_bytes), ("Write", io.written_bytes)] {
            let labels = [("device", &*device), ("major", major), ("minor", minor), ("operation", operation)];
            series.add_all(&labels, &[("blkio_device_usage_total", bytes)]);
        }
    }
}

fn network(series: &mut Series<'_>, cgroup: &Cgroup<'_>) {
    for link in cgroup.interfaces() {
        let values = [
            ("network_receive_bytes_total", link.rx_bytes),
            ("network_receive_packets_total", link.rx_packets),
            ("network_receive_packets_dropped_total", link.rx_dropped),
            ("network_receive_errors_total", link.rx_errors),
            ("network_transmit_bytes_total", link.tx_bytes),
            ("network_transmit_packets_total", link.tx_packets),
            ("network_transmit_packets_dropped_total", link.tx_dropped),
            ("network_transmit_errors_total", link.tx_errors),
        ];
        series.add_all(&[("interface", &link.name)], &values);
    }
}

fn machine(text: &mut Text, sample: &Sample) {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    text.gauge("machine_cpu_cores", "Logical CPU cores.", &[], cores as u64);
    text.gauge("machine_memory_bytes", "Installed memory.", &[], sample.machine.total_bytes);
    text.gauge("machine_swap_bytes", "Swap space.", &[], sample.machine.swap_bytes);
    text.gauge("cadvisor_version_info", "Always 1.", &[("kernelVersion", proc("sys/kernel/osrelease").trim())], 1);
    text.gauge("container_scrape_error", "Always 0: an error fails the scrape.", &[], 0);
}

#[cfg(test)]
mod tests {
    use coracle_runtime::cgroup::Hierarchy;

    use super::*;

    #[test]
    fn both_versions_of_cgroups_give_the_same_series() {
        let v1 = "cpuacct.usage=1;cpuacct.stat=user 150;cpu.stat=throttled_time 2000000000;cpu.cfs_quota_us=500;cpu.shares=2;\
            cpu.cfs_period_us=1000;memory.stat=total_cache 7;memory.oom_control=oom_kill_disable 0\noom_kill 3;\
            memory.memsw.limit_in_bytes=9223372036854771712";
        let v2 = "cpu.stat=user_usec 1500000\nthrottled_usec 2000000;cpu.max=500 1000;cpu.weight=1;memory.swap.max=max;\
            memory.stat=file_mapped 1\nfile 7;memory.events=oom 9\noom_kill 3;io.pressure=full avg10=0.00 total=250000";
        for files in [v1, v2] {
            let root = tempfile::tempdir().unwrap();
            let folder = root.path().join("kubepods");
            std::fs::create_dir(&folder).unwrap();
            for (file, text) in files.split(';').map(|pair| pair.split_once('=').unwrap()) {
                std::fs::write(folder.join(file), format!("{text}\n")).unwrap();
            }
            let mounts = ["cpu", "cpuacct", "memory"].map(|name| (name.to_owned(), root.path().to_owned()));
            let cgroups = if files == v1 { Hierarchy::V1(mounts.into()) } else { Hierarchy::V2(root.path().into()) };
            let text = render(&Sample::fake(cgroups), "disk");
            for (name, expected) in [
                ("cpu_user_seconds_total", Some("1.5")),
                ("cpu_cfs_throttled_seconds_total", Some("2")),
                ("spec_cpu_quota", Some("500")),
                ("spec_cpu_period", Some("1000")),
                ("spec_cpu_shares", Some("2")),
                ("spec_memory_swap_limit_bytes", Some("0")),
                ("memory_cache", Some("7")),
                ("oom_events_total", Some("3")),
                ("pressure_io_stalled_seconds_total", (files == v2).then_some("0.25")),
            ] {
                let mut lines = text.lines().filter(|line| line.contains(r#"id="/kubepods""#));
                let line = lines.find(|line| line.starts_with(&format!("container_{name}{{")));
                assert_eq!(line.and_then(|line| line.split(' ').nth(1)), expected, "{name} in {text}");
            }
        }
    }
}
