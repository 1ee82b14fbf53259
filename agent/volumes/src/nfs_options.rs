//! The work of mount.nfs(8): from the options of nfs(5) to arguments of mount(2).

use nix::mount::MsFlags;

/// Flags of mount(2), with the options that set and clear them.
const FLAGS: [(&str, &str, MsFlags); 14] = [
    ("ro", "rw", MsFlags::MS_RDONLY),
    ("nosuid", "suid", MsFlags::MS_NOSUID),
    ("nodev", "dev", MsFlags::MS_NODEV),
    ("noexec", "exec", MsFlags::MS_NOEXEC),
    ("sync", "async", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", "", MsFlags::MS_DIRSYNC),
    ("noatime", "atime", MsFlags::MS_NOATIME),
    ("nodiratime", "diratime", MsFlags::MS_NODIRATIME),
    ("relatime", "norelatime", MsFlags::MS_RELATIME),
    ("strictatime", "nostrictatime", MsFlags::MS_STRICTATIME),
    ("lazytime", "nolazytime", MsFlags::MS_LAZYTIME),
    ("iversion", "noiversion", MsFlags::MS_I_VERSION),
    ("silent", "loud", MsFlags::MS_SILENT),
    ("nosymfollow", "symfollow", MsFlags::from_bits_retain(256)),
];
/// Options that mount(8) and mount.nfs(8) do not pass to the kernel.
const USER_SPACE: &str = "defaults auto noauto nofail _netdev fg bg nouser nousers noowner nogroup retry comment addr";
/// What is tried unless the options narrow it.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];
const NFS_PORT: u16 = 2049;
const RPCBIND_PORT: u16 = 111;

/// Parsed `mountOptions`.
pub(crate) struct Options<'a> {
    pub flags: MsFlags,
    /// For the NFS client, without the version.
    pub data: Vec<&'a str>,
    version: Option<&'a str>,
}

impl<'a> Options<'a> {
    pub fn parse(written: &'a [String]) -> Self {
        let mut all = Self { flags: MsFlags::empty(), data: Vec::new(), version: None };
        for option in written.iter().flat_map(|list| list.split(',')).map(str::trim).filter(|one| !one.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            if let Some((set, _, flag)) = FLAGS.iter().find(|(set, clear, _)| [*set, *clear].contains(&option)) {
                all.flags.set(*flag, *set == option);
                continue;
            }
            match name {
                "vers" | "nfsvers" => all.version = Some(value),
                "v2" | "v3" | "v4" | "v4.0" | "v4.1" | "v4.2" => all.version = name.strip_prefix('v'),
                "user" | "users" => all.flags |= MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
                "owner" | "group" => all.flags |= MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
                // It applies only to the options after it.
                "sloppy" => all.data.insert(0, option),
                _ if matches!(name.get(..2), Some("x-" | "X-")) || USER_SPACE.split(' ').any(|one| one == name) => {}
                _ => all.data.push(option),
            }
        }
        all
    }

    /// The last value of an option.
    pub fn value(&self, name: &str) -> Option<&'a str> {
        self.data.iter().rev().copied().find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    /// `tcp`, `udp` or `rdma`, with a `6` for IPv6.
    pub fn transport(&self) -> Option<&'a str> {
        self.value("proto").or_else(|| self.data.iter().copied().rfind(|one| ["tcp", "udp", "rdma"].contains(one)))
    }

    /// The versions to try, in order.
    pub fn versions(&self) -> Vec<&'a str> {
        let needs_three = self.transport().is_some_and(|transport| transport.starts_with("udp"))
            || self.data.iter().any(|option| option.starts_with("mount"));
        match self.version {
            None | Some("4") if self.value("minorversion").is_some() => vec!["4"],
            None if needs_three => vec!["3"],
            None => VERSIONS.to_vec(),
            Some("4") => VERSIONS[..3].to_vec(),
            Some(version) => vec![version],
        }
    }

    /// A TCP port on which the server must listen, if there is one.
    pub fn tcp_port(&self) -> Option<u16> {
        let port = match self.value("port").and_then(|port| port.parse().ok()) {
            None if self.versions().iter().any(|version| version.starts_with('4')) => NFS_PORT,
            None | Some(0) => RPCBIND_PORT,
            Some(port) => port,
        };
        self.transport().is_none_or(|transport| transport.starts_with("tcp")).then_some(port)
    }

    /// Whether version 3 sends locks to the server, which needs rpc.statd(8).
    pub fn has_remote_locks(&self) -> bool {
        let last = self.data.iter().copied().rfind(|one| ["lock", "nolock"].contains(one));
        last != Some("nolock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_mount_become_flags_and_data() {
        let written =
            ["defaults,ro,noatime,hard,nfsvers=4.1, timeo=600,retry=2,rw,x-systemd.automount,sloppy".to_owned()];
        let options = Options::parse(&written);
        assert_eq!((options.flags, &*options.data.join(",")), (MsFlags::MS_NOATIME, "sloppy,hard,timeo=600"));
    }

    #[test]
    fn options_select_versions_and_the_port() {
        for (text, versions, port) in [
            ("", "4.2 4.1 4.0 3", Some(2049)),
            ("vers=4,port=20490", "4.2 4.1 4.0", Some(20490)),
            ("nfsvers=4,minorversion=1", "4", Some(2049)),
            ("vers=4.1,v3", "3", Some(111)),
            ("mountport=635,port=2050", "3", Some(2050)),
            ("proto=udp", "3", None),
        ] {
            let written = [text.to_owned()];
            let options = Options::parse(&written);
            assert_eq!((&*options.versions().join(" "), options.tcp_port()), (versions, port), "{text}");
        }
    }
}
