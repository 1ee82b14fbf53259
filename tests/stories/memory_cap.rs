//! A memory cgroup whose limit the kernel enforces.

use std::fs;
use std::io;
use std::path::PathBuf;

/// Drop it after the processes in it.
pub struct MemoryCap(PathBuf);

impl MemoryCap {
    /// With cgroup v1 it is below this process's cgroup. With v2 a cgroup that has processes cannot limit its children, so it is
    /// below the root.
    pub fn new(mebibytes: u64) -> io::Result<MemoryCap> {
        let membership = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, limit, swap) = match membership.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, own)) => (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes", "memory.swappiness"),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max", "memory.swap.max"),
        };
        let cap = MemoryCap(format!("{parent}/story-cap-{}", std::process::id()).into());
        fs::create_dir(&cap.0)?;
        fs::write(cap.0.join(limit), (mebibytes << 20).to_string())?;
        if cap.0.join(swap).exists() {
            fs::write(cap.0.join(swap), "0")?;
        }
        Ok(cap)
    }

    /// For `Machine::launcher`. The program runs in the cgroup from its first instruction.
    pub fn launcher(&self) -> Vec<String> {
        ["sh", "-ec", r#"echo $$ >"$0/cgroup.procs"; exec "$@""#, self.0.to_str().unwrap()].map(String::from).into()
    }

    pub fn contains(&self, pid: u32) -> bool {
        fs::read_to_string(self.0.join("cgroup.procs")).unwrap().lines().any(|line| line.parse() == Ok(pid))
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
