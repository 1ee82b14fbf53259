//! The huge pages of the machine.

use coracle_apimachinery::quantity::{Notation, Quantity};

/// Each size as a quantity, with the bytes that are reserved in pages of that size.
pub fn huge_pages() -> Vec<(String, i64)> {
    let mut pages = Vec::new();
    for entry in std::fs::read_dir("/sys/kernel/mm/hugepages").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(kib) = name.strip_prefix("hugepages-").and_then(|rest| rest.strip_suffix("kB")?.parse::<i64>().ok())
        else {
            continue;
        };
        let count = std::fs::read_to_string(entry.path().join("nr_hugepages")).ok();
        let count: i64 = count.and_then(|count| count.trim().parse().ok()).unwrap_or(0);
        pages.push((Quantity::from_int(kib * 1024, Notation::Binary).to_string(), count * kib * 1024));
    }
    pages.sort();
    pages
}
