//! Which proxy a request goes through: `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` as Go's `httpproxy` reads them.

use std::fmt;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use url::Url;

use super::addresses::{host_and_port, is_loopback, literal};

/// A proxy server. Displayed without its credentials.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub protocol: Protocol,
    /// `host:port`.
    pub address: String,
    pub(crate) credentials: Option<Credentials>,
}

#[derive(Clone, Default, PartialEq)]
pub(crate) struct Credentials {
    pub username: String,
    pub secret: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// How a proxy is spoken to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Https,
    Socks5,
}

/// A variable does not hold the URL of a proxy. Its value may contain a password and is not shown.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "{0} is not a valid proxy URL: expected [http|https|socks5]://[USER:PASSWORD@]HOST[:PORT], with / ? and # in the \
     password percent-encoded"
)]
pub struct InvalidProxy(String);

/// The proxies of one client; by default none.
#[derive(Debug, Clone, Default)]
pub struct Proxies {
    http: Option<Result<Proxy, InvalidProxy>>,
    https: Option<Result<Proxy, InvalidProxy>>,
    exceptions: Vec<Exception>,
}

/// An entry of `NO_PROXY`. Without a port it covers all.
#[derive(Debug, Clone)]
enum Exception {
    All,
    Network(IpNet),
    Address(IpAddr, Option<u16>),
    /// The names below a domain, and with `itself` the domain too.
    Domain {
        domain: String,
        itself: bool,
        port: Option<u16>,
    },
}

impl Proxies {
    /// Reads the variables for pulls. As in k3s, `CONTAINERD_NAME` replaces `NAME`, even when it is empty.
    pub fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let first_set = |upper: &str| {
            [upper.to_owned(), upper.to_lowercase()].into_iter().find_map(|name| {
                let mut names = [format!("CONTAINERD_{name}"), name].into_iter();
                names.find_map(|name| Some((variable(&name)?, name))).filter(|(value, _)| !value.is_empty())
            })
        };
        // Go does not read ALL_PROXY; earlier releases did, so it stays as the last choice.
        let is_cleared = |upper: &str| variable(&format!("CONTAINERD_{upper}")).is_some();
        let chosen = |upper| first_set(upper).or_else(|| first_set("ALL_PROXY").filter(|_| !is_cleared(upper)));
        let proxy = |upper| chosen(upper).map(|(value, name)| Proxy::parse(value.trim()).ok_or(InvalidProxy(name)));
        let mut proxies = Self { http: proxy("HTTP_PROXY"), https: proxy("HTTPS_PROXY"), exceptions: Vec::new() };
        proxies.except(&first_set("NO_PROXY").unwrap_or_default().0);
        proxies
    }

    /// The process's variables, without those that apply only to images.
    pub fn from_environment() -> Self {
        Self::new(|name| std::env::var(name).ok().filter(|_| !name.starts_with("CONTAINERD_")))
    }

    /// Reads only the variables that kube-apiserver reads.
    pub fn of_api_server(variable: impl Fn(&str) -> Option<String>) -> Self {
        const NAMES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];
        Self::new(|name| variable(name).filter(|_| NAMES.iter().any(|known| known.eq_ignore_ascii_case(name))))
    }

    /// One proxy for all requests that leave this machine; `None` if `url` is invalid.
    pub fn fixed(url: &str) -> Option<Self> {
        let proxy = Some(Ok(Proxy::parse(url)?));
        Some(Self { http: proxy.clone(), https: proxy, exceptions: Vec::new() })
    }

    /// Adds entries in the form of `NO_PROXY`.
    pub fn except(&mut self, list: &str) {
        self.exceptions.extend(list.split(',').filter_map(|entry| Exception::parse(&entry.trim().to_lowercase())));
    }

    /// As in k3s, pods and Services are reached directly: a proxy has no route to them.
    pub fn except_cluster(&mut self, domain: &str, pods: &[IpNet], services: &[IpNet]) {
        self.except(&format!(".svc,.{domain},.{domain}."));
        self.exceptions.extend(pods.iter().chain(services).copied().map(Exception::Network));
    }

    /// The proxy for a URL, or none for a direct connection.
    ///
    /// # Errors
    /// When the variable that applies is invalid: a direct connection could bypass the administrator's intent.
    pub fn find(&self, url: &Url) -> Result<Option<&Proxy>, InvalidProxy> {
        if is_loopback(url) || self.exceptions.iter().any(|exception| exception.covers(url)) {
            return Ok(None);
        }
        let proxy = if url.scheme() == "https" { &self.https } else { &self.http };
        proxy.as_ref().map(|proxy| proxy.as_ref().map_err(Clone::clone)).transpose()
    }
}

impl Proxy {
    /// The value of `Proxy-Authorization`.
    pub(crate) fn authorization(&self) -> Option<HeaderValue> {
        let Credentials { username, secret } = self.credentials.as_ref()?;
        let pair = STANDARD.encode(format!("{username}:{secret}"));
        let mut value = HeaderValue::try_from(format!("Basic {pair}")).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    /// Whether the proxy reads requests for `url` instead of tunnelling them.
    pub(crate) fn forwards(&self, url: &Url) -> bool {
        url.scheme() != "https" && self.protocol != Protocol::Socks5
    }

    fn parse(text: &str) -> Option<Self> {
        let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("http://{text}")) }.ok()?;
        let protocol = match url.scheme() {
            "http" => Protocol::Http,
            "https" => Protocol::Https,
            "socks5" | "socks5h" => Protocol::Socks5,
            _ => return None,
        };
        // An unescaped delimiter in the password would make the user name the host, and show a part of the password as its port.
        if url[url::Position::BeforePath..].contains('@') || url.host_str().is_none_or(str::is_empty) {
            return None;
        }
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let credentials =
            Credentials { username: decoded(url.username()), secret: decoded(url.password().unwrap_or_default()) };
        let credentials = (credentials != Credentials::default()).then_some(credentials);
        Some(Self { protocol, address: host_and_port(&url), credentials })
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.protocol {
            Protocol::Http => "http",
            Protocol::Https => "https",
            Protocol::Socks5 => "socks5",
        };
        write!(f, "{scheme}://{}", self.address)
    }
}

impl Exception {
    fn parse(entry: &str) -> Option<Self> {
        if entry == "*" {
            return Some(Self::All);
        }
        if let Ok(network) = entry.parse() {
            return Some(Self::Network(network));
        }
        let (host, port) = match entry.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                (host, if port.is_empty() { None } else { Some(port.parse().ok()?) })
            }
            _ => (entry, None),
        };
        if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return Some(Self::Address(ip.to_canonical(), port));
        }
        let below = host.strip_prefix("*.").or_else(|| host.strip_prefix('.'));
        let domain = below.unwrap_or(host).to_owned();
        (!domain.is_empty()).then_some(Self::Domain { domain, itself: below.is_none(), port })
    }

    /// Names are not resolved: a network covers only URLs with an address.
    fn covers(&self, url: &Url) -> bool {
        let on = |port: &Option<u16>| port.is_none() || *port == url.port_or_known_default();
        let ip = literal(url).map(|ip| ip.to_canonical());
        match self {
            Self::All => true,
            Self::Network(network) => ip.is_some_and(|ip| network.contains(&ip)),
            Self::Address(address, port) => ip == Some(*address) && on(port),
            Self::Domain { domain, itself, port } => {
                let labels = url.domain().and_then(|host| host.strip_suffix(domain.as_str()));
                labels.is_some_and(|labels| labels.ends_with('.') || (labels.is_empty() && *itself)) && on(port)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn way(variables: &[(&str, &str)], url: &str) -> String {
        let proxies = Proxies::new(|name| variables.iter().find(|(key, _)| *key == name).map(|pair| pair.1.to_owned()));
        match proxies.find(&url.parse().unwrap()) {
            Ok(proxy) => proxy.map_or_else(|| "direct".to_owned(), ToString::to_string),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn exceptions_mean_what_they_mean_to_go() {
        for (list, host, direct) in [
            ("corp", "corp", true),
            ("corp", "a.b.corp", true),
            ("corp", "acorp", false),
            (".corp", "corp", false),
            ("*.corp", "a.corp", true),
            ("*.corp", "corp", false),
            ("x, A.Corp:5000 ,", "a.corp:5000", true),
            ("a.corp:5000", "a.corp", false),
            ("a.corp:443", "a.corp", true),
            ("10.1.2.3/8", "10.0.0.1:5000", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.1:5000", "10.0.0.1:5000", true),
            ("10.0.0.1:5000", "10.0.0.1:5001", false),
            ("0.0.1", "10.0.0.1", false),
            ("fd00::1", "[fd00::1]:5000", true),
            ("[fd00::1]:5000", "[fd00::1]:5000", true),
            ("fd00::/8", "[fd00::1]", true),
            ("x,*", "10.0.0.1", true),
            ("", "localhost:5000", true),
            ("", "127.0.0.2", true),
            ("", "[::1]", true),
            (",:5000,.", "a.corp:5000", false),
        ] {
            let way = way(&[("HTTPS_PROXY", "p:3128"), ("NO_PROXY", list)], &format!("https://{host}/"));
            assert_eq!(way, if direct { "direct" } else { "http://p:3128" }, "{list} {host}");
        }
    }

    #[test]
    fn variables_have_the_precedence_of_go_and_k3s() {
        let https = |variables: &[(&str, &str)]| way(variables, "https://r/");
        assert_eq!(https(&[("HTTP_PROXY", "a")]), "direct");
        assert_eq!(https(&[("HTTP_PROXY", "a"), ("ALL_PROXY", "b")]), "http://b:80");
        assert_eq!(way(&[("http_proxy", "a"), ("HTTPS_PROXY", "b")], "http://r/"), "http://a:80");
        assert_eq!(https(&[("HTTPS_PROXY", "https://a"), ("https_proxy", "b")]), "https://a:443");
        assert_eq!(https(&[("HTTPS_PROXY", ""), ("https_proxy", "socks5://b")]), "socks5://b:1080");
        assert_eq!(https(&[("HTTPS_PROXY", "a"), ("CONTAINERD_HTTPS_PROXY", "b")]), "http://b:80");
        assert_eq!(https(&[("HTTPS_PROXY", "a"), ("CONTAINERD_HTTPS_PROXY", "")]), "direct");
        assert_eq!(https(&[("HTTPS_PROXY", "a"), ("CONTAINERD_no_proxy", "r")]), "direct");
    }

    #[test]
    fn the_api_server_uses_no_proxy_inside_the_cluster_and_none_of_images() {
        let is_proxied = |variable: &str, host: &str| {
            let mut proxies = Proxies::of_api_server(|name| (name == variable).then(|| "p".to_owned()));
            let (pods, services) = (["10.42.0.0/16".parse().unwrap()], ["fd43::/112".parse().unwrap()]);
            proxies.except_cluster("cluster.local", &pods, &services);
            proxies.find(&format!("https://{host}/").parse().unwrap()).unwrap().is_some()
        };
        for host in ["a.b.svc", "a.b.svc.cluster.local", "a.b.svc.cluster.local.", "10.42.1.1:8443", "[fd43::1]"] {
            assert!(!is_proxied("HTTPS_PROXY", host), "{host}");
        }
        assert!(is_proxied("HTTPS_PROXY", "svc.example") && is_proxied("https_proxy", "10.44.0.1"));
        assert!(!is_proxied("ALL_PROXY", "a.example") && !is_proxied("CONTAINERD_HTTPS_PROXY", "a.example"));
    }

    #[test]
    fn a_password_is_decoded_and_never_shown() {
        for text in ["http://u:p%40ss@p:3128/", "u:p@ss@p:3128"] {
            let proxy = Proxy::parse(text).unwrap();
            assert!(!format!("{proxy} {proxy:?}").contains("p@ss") && proxy.to_string() == "http://p:3128");
            assert_eq!(proxy.credentials.unwrap().secret, "p@ss");
        }
        for text in ["http://u:1234#5@p:3128", "http://u:1234/x@p", "ftp://u:1234@p"] {
            let error = way(&[("CONTAINERD_HTTPS_PROXY", text)], "https://r/");
            assert!(error.starts_with("CONTAINERD_HTTPS_PROXY is not") && !error.contains("1234"), "{error}");
        }
    }
}
