//! What a cgroup has read from and written to block devices.

use std::collections::BTreeMap;
use std::fs;

use super::cgroup::Hierarchy;

/// Totals for one device since the cgroup was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceIo {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

/// Totals by `major:minor`.
pub type BlockIo = BTreeMap<String, DeviceIo>;

/// Reads the totals of a cgroup; empty where the kernel does not count.
pub fn read(hierarchy: &Hierarchy, path: &str) -> BlockIo {
    let Some(folder) = hierarchy.folder("blkio", path) else { return BlockIo::new() };
    let file = |name: &str| fs::read_to_string(folder.join(name)).unwrap_or_default();
    if hierarchy.is_v2() {
        return parse_v2(&file("io.stat"));
    }
    parse_v1(&file("blkio.throttle.io_serviced_recursive"), &file("blkio.throttle.io_service_bytes_recursive"))
}

/// `/dev/vda` for `254:0`; the number itself for a device that is gone.
pub fn device_name(number: &str) -> String {
    let target = fs::read_link(format!("/sys/dev/block/{number}")).unwrap_or_default();
    target.file_name().map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.to_string_lossy()))
}

/// The number after `prefix` in the first item that has it.
fn value<'a>(mut items: impl Iterator<Item = &'a str>, prefix: &str) -> u64 {
    items.find_map(|item| item.strip_prefix(prefix)?.parse().ok()).unwrap_or(0)
}

fn parse_v2(stat: &str) -> BlockIo {
    let device = |(device, fields): (&str, &str)| {
        // Some kernels end no line after a device without counters, so the counters are those of the last one.
        let device = fields.rsplit(' ').find(|word| word.contains(':')).unwrap_or(device);
        let [reads, writes, read_bytes, written_bytes] =
            ["rios=", "wios=", "rbytes=", "wbytes="].map(|key| value(fields.split(' '), key));
        (device.to_owned(), DeviceIo { reads, writes, read_bytes, written_bytes })
    };
    stat.lines().filter_map(|line| line.split_once(' ')).map(device).collect()
}

fn parse_v1(operations: &str, bytes: &str) -> BlockIo {
    let device = |(device, _): (&str, &str)| {
        let both = |file: &str| ["Read", "Write"].map(|key| value(file.lines(), &format!("{device} {key} ")));
        let ([reads, writes], [read_bytes, written_bytes]) = (both(operations), both(bytes));
        (device.to_owned(), DeviceIo { reads, writes, read_bytes, written_bytes })
    };
    operations.lines().filter_map(|line| line.split_once(" Read ")).map(device).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_cgroups_give_the_same_totals() {
        let totals =
            BlockIo::from([("8:0".to_owned(), DeviceIo { reads: 1, writes: 2, read_bytes: 30, written_bytes: 40 })]);
        assert_eq!(parse_v2("8:0 rbytes=30 wbytes=40 rios=1 wios=2 dbytes=0 dios=0\n"), totals);
        assert_eq!(parse_v2("7:1 7:0 8:0 rbytes=30 wbytes=40 rios=1 wios=2\n"), totals);
        assert_eq!(
            parse_v1("8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n", "8:0 Read 30\n8:0 Write 40\nTotal 70\n"),
            totals
        );
    }
}
