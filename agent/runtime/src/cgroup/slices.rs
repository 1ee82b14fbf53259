//! Cgroups that are slices of systemd, for a CRI runtime with the systemd driver.

use std::path::Path;
use std::{fs, io};

use super::systemd::{DROP_INS, set_properties, systemctl};
use super::weight::Scale;
use crate::LinuxContainerResources;
use crate::memory_qos::{HIGH, LOW, MIN};
use crate::qos::CPU_PERIOD;

const SUFFIX: &str = ".slice";
/// systemd parses `CPUQuota` into hundredths of a percent, in 32 bits. No machine has so many processors, so more means no limit.
const MAX_PERCENT: u64 = i32::MAX as u64 / 100;

/// The place of the cgroup `a/b` as a slice: `a.slice/a-b.slice`.
#[must_use]
pub fn path(cgroup: &str) -> String {
    // A dash separates the levels in the name of a slice.
    let parts: Vec<String> = cgroup.split('/').map(|part| part.replace('-', "_")).collect();
    (1..=parts.len()).map(|depth| parts[..depth].join("-") + SUFFIX).collect::<Vec<_>>().join("/")
}

/// The unit of a cgroup that is a slice.
#[must_use]
pub fn unit(path: &str) -> Option<&str> {
    path.rsplit('/').next().filter(|name| name.ends_with(SUFFIX))
}

/// The cgroup `name` below `path`, which is a slice if that is one.
pub(crate) fn child(path: &str, name: &str) -> String {
    match unit(path) {
        Some(unit) => format!("{path}/{}-{name}{SUFFIX}", unit.trim_end_matches(SUFFIX)),
        None => format!("{path}/{name}"),
    }
}

/// Gives a slice these limits, keeps its others, and starts it. Blocks.
pub(super) fn start(unit: &str, is_v2: bool, resources: &LinuxContainerResources) -> io::Result<()> {
    let properties = properties(is_v2, resources);
    if !properties.is_empty() {
        set_properties(unit, &properties)?;
    }
    systemctl(&["start", unit]).map(drop)
}

/// Stops a slice with those below it, which systemd keeps after their last process, and removes their limits. Blocks.
///
/// # Errors
/// systemd refuses or does not respond.
pub fn stop(unit: &str) -> io::Result<()> {
    systemctl(&["stop", unit])?;
    // `systemctl revert` would reload all units of the machine.
    remove_drop_ins(Path::new(DROP_INS), unit)
}

fn remove_drop_ins(folder: &Path, unit: &str) -> io::Result<()> {
    let stem = unit.trim_end_matches(SUFFIX);
    let is_below = |name: &str| {
        name.strip_prefix(stem).is_some_and(|rest| rest.starts_with(['-', '.']) && rest.ends_with(".slice.d"))
    };
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_below))
        .try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

fn properties(is_v2: bool, resources: &LinuxContainerResources) -> Vec<String> {
    let limit = |value: i64| if value < 0 { "infinity".to_owned() } else { value.to_string() };
    let period = resources.cpu_period.filter(|period| *period > 0).unwrap_or(CPU_PERIOD);
    // systemd keeps whole percents across a reload, so a fraction is rounded up, as runc does.
    let quota = |quota: i64| match u64::try_from(quota).map(|quota| quota.saturating_mul(100).div_ceil(period)) {
        Ok(percent @ ..=MAX_PERCENT) => format!("CPUQuota={percent}%"),
        _ => "CPUQuota=".to_owned(),
    };
    let shares = |shares| {
        if is_v2 { format!("CPUWeight={}", Scale::Linear.weight(shares)) } else { format!("CPUShares={shares}") }
    };
    let set = |value: Option<i64>| value.filter(|value| *value != 0);
    let unified = |file: &str, property: &str| {
        let value = resources.unified.get(file).filter(|_| is_v2)?;
        Some(format!("{property}={}", if value == "max" { "infinity" } else { value }))
    };
    [
        resources.cpu_shares.filter(|shares| *shares > 0).map(shares),
        set(resources.cpu_quota).map(quota),
        (period != CPU_PERIOD).then(|| format!("CPUQuotaPeriodSec={period}us")),
        set(resources.memory_limit_in_bytes).map(|bytes| format!("MemoryMax={}", limit(bytes))),
        unified(MIN, "MemoryMin"),
        unified(LOW, "MemoryLow"),
        unified(HIGH, "MemoryHigh"),
        set(resources.pids_limit).map(|count| format!("TasksMax={}", limit(count))),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_become_properties() {
        let limited = LinuxContainerResources {
            cpu_shares: Some(1024),
            cpu_quota: Some(12_500),
            memory_limit_in_bytes: Some(1 << 20),
            pids_limit: Some(-1),
            unified: [(LOW.to_owned(), "4096".to_owned()), (HIGH.to_owned(), "max".to_owned())].into(),
            ..Default::default()
        };
        assert_eq!(
            properties(true, &limited),
            [
                "CPUWeight=39",
                "CPUQuota=13%",
                "MemoryMax=1048576",
                "MemoryLow=4096",
                "MemoryHigh=infinity",
                "TasksMax=infinity"
            ]
        );
        assert_eq!(properties(false, &limited)[0], "CPUShares=1024");
        assert_eq!(child(&path("a-1/b"), "c"), path("a-1/b/c"));
        assert_eq!(
            properties(true, &LinuxContainerResources { cpu_quota: Some(-1), ..Default::default() }),
            ["CPUQuota="]
        );
    }

    #[test]
    fn a_quota_that_systemd_cannot_parse_is_no_limit() {
        let of = |quota| properties(true, &LinuxContainerResources { cpu_quota: Some(quota), ..Default::default() });
        assert_eq!(of(21_474_836_000), ["CPUQuota=21474836%"]);
        assert_eq!(of(21_474_836_001), ["CPUQuota="]);
    }

    #[test]
    fn only_the_limits_of_a_slice_and_of_those_below_it_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let names = ["a.slice.d", "a-b.slice.d", "ab.slice.d", "a-b.service.d"].map(|name| folder.path().join(name));
        names.iter().try_for_each(fs::create_dir).unwrap();
        remove_drop_ins(folder.path(), "a.slice").unwrap();
        assert_eq!(names.map(|name| name.exists()), [false, false, true, true]);
    }
}
