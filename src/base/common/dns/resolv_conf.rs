//! The host's resolv.conf as glibc reads it (resolv.conf(5)). The kubelet has other rules for the files of pods.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

use super::wire::PORT;

/// The file of the host.
pub const DEFAULT_FILE: &str = "/etc/resolv.conf";
/// Further servers are ignored.
const MAX_SERVERS: usize = 3;

/// What a resolver needs of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// In order; link-local ones with their interface as scope.
    pub servers: Vec<SocketAddr>,
    /// Without final dots; the root is the empty string.
    pub search: Vec<String>,
    /// A name with so many dots is first tried as it is.
    pub ndots: usize,
    /// For one query to one server.
    pub timeout: Duration,
    /// Rounds over all servers.
    pub attempts: usize,
    /// `use-vc`.
    pub tcp: bool,
    /// `no-aaaa`.
    pub no_aaaa: bool,
    /// `no-tld-query`.
    pub no_tld_query: bool,
}

impl ResolvConf {
    /// Reads a file. No `nameserver` line means this machine, except that a path that was chosen in place of the default and is
    /// not a file (`/dev/null`) means no server.
    pub fn read(file: &Path) -> Self {
        let text = coracle_schema::text::read_lossy(file).unwrap_or_default();
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        let mut conf = Self::parse(&text, &hostname.to_string_lossy());
        if conf.servers.is_empty() && (file == Path::new(DEFAULT_FILE) || file.is_file()) {
            conf.servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT));
        }
        conf
    }

    /// Without `search` or `domain`, the domain of `hostname` is searched.
    pub fn parse(text: &str, hostname: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            search: hostname.split_once('.').map(|(_, domain)| domain.to_owned()).into_iter().collect(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            tcp: false,
            no_aaaa: false,
            no_tld_query: false,
        };
        let domain = |word: &&str| word.trim_end_matches('.').to_owned();
        for line in text.lines() {
            let words: Vec<&str> = line.split(['#', ';']).next().unwrap_or_default().split_whitespace().collect();
            match words.as_slice() {
                ["nameserver", address, ..] => conf.servers.extend(server(address)),
                ["domain", name, ..] => conf.search = vec![domain(name)],
                ["search", names @ ..] if !names.is_empty() => conf.search = names.iter().map(domain).collect(),
                ["options", options @ ..] => options.iter().for_each(|option| conf.set(option)),
                _ => {}
            }
        }
        conf.servers.truncate(MAX_SERVERS);
        conf
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match (name, value.parse::<usize>()) {
            ("ndots", Ok(dots)) => self.ndots = dots.min(15),
            ("timeout", Ok(seconds)) => self.timeout = Duration::from_secs(seconds.clamp(1, 30) as u64),
            ("attempts", Ok(attempts)) => self.attempts = attempts.clamp(1, 5),
            ("use-vc", _) => self.tcp = true,
            ("no-aaaa", _) => self.no_aaaa = true,
            ("no-tld-query", _) => self.no_tld_query = true,
            _ => {}
        }
    }

    /// The absolute names that are tried for `host`, in order.
    pub fn candidates(&self, host: &str) -> Vec<String> {
        if host.ends_with('.') {
            return vec![host.to_owned()];
        }
        let dots = host.matches('.').count();
        let first = (dots >= self.ndots).then_some("");
        let last = (dots > 0 || !self.no_tld_query || self.search.is_empty()).then_some("");
        let mut names = Vec::new();
        for domain in first.into_iter().chain(self.search.iter().map(String::as_str)).chain(last) {
            let name = if domain.is_empty() { format!("{host}.") } else { format!("{host}.{domain}.") };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

/// `192.0.2.1`, `fe80::1%eth0` or `fe80::1%2`.
fn server(word: &str) -> Option<SocketAddr> {
    let (address, zone) = word.split_once('%').unwrap_or((word, ""));
    match address.parse().ok()? {
        IpAddr::V6(ip) if !zone.is_empty() => {
            let scope = zone.parse().ok().or_else(|| nix::net::if_::if_nametoindex(zone).ok())?;
            Some(SocketAddrV6::new(ip, PORT, 0, scope).into())
        }
        ip => Some(SocketAddr::new(ip, PORT)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_the_first_three_valid_ones_or_this_machine() {
        let servers = |conf: ResolvConf| conf.servers.iter().map(ToString::to_string).collect::<Vec<_>>();
        let text = "# nameserver 192.0.2.9\nnameserver x\nnameserver\t192.0.2.1 # a\nnameserver fe80::53%lo\n\
                    nameserver fd00::1\nnameserver 192.0.2.4\n";
        assert_eq!(servers(ResolvConf::parse(text, "")), ["192.0.2.1:53", "[fe80::53%1]:53", "[fd00::1]:53"]);
        let empty = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(servers(ResolvConf::read(empty.path())), ["127.0.0.1:53"]);
        assert_eq!(servers(ResolvConf::read(Path::new("/dev/null"))), [""; 0]);
    }

    #[test]
    fn names_are_searched_in_the_order_of_glibc() {
        for (text, host, expected) in [
            ("search a b.", "nas", "nas.a. nas.b. nas."),
            ("search a", "reg.lab", "reg.lab. reg.lab.a."),
            ("search a\noptions ndots:2", "reg.lab", "reg.lab.a. reg.lab."),
            ("search a", "nas.", "nas."),
            ("search . a", "nas", "nas. nas.a."),
            ("search a b\ndomain c", "nas", "nas.c. nas."),
            ("search a\noptions no-tld-query", "nas", "nas.a."),
            ("", "nas", "nas.home.test. nas."),
        ] {
            assert_eq!(ResolvConf::parse(text, "node.home.test").candidates(host).join(" "), expected, "{text}");
        }
    }
}
