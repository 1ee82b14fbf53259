//! The sysctls that pods of this node may set: the safe ones, and those of `--allowed-unsafe-sysctls`.

use std::str::FromStr;

use coracle_apimachinery::names;
use coracle_runtime::link_sysctls::dotted;
use coracle_runtime::sysctl_namespace;
use k8s_openapi::api::core::v1::PodSpec;

/// Settings by which a pod cannot affect other pods or the node.
const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// Why a pattern cannot be allowed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// It is no name.
    #[error("expected a sysctl name, or a prefix followed by \"*\", such as net.core.somaxconn or net.ipv4.*")]
    Syntax,
    /// It would change the whole machine.
    #[error(
        "not known to be namespaced; namespaced sysctls are kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.* and net.*"
    )]
    NotNamespaced,
}

/// A name, or the beginning of names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SysctlPattern {
    name: String,
    is_prefix: bool,
}

impl FromStr for SysctlPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let prefix = text.strip_suffix('*');
        if !names::is_sysctl(&prefix.map_or_else(|| text.to_owned(), |prefix| format!("{prefix}a"))) {
            return Err(PatternError::Syntax);
        }
        let name = dotted(prefix.unwrap_or(text));
        if !matches!(sysctl_namespace(&name), Some("net" | "ipc")) {
            return Err(PatternError::NotNamespaced);
        }
        Ok(Self { name, is_prefix: prefix.is_some() })
    }
}

impl SysctlPattern {
    fn matches(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { name == self.name }
    }
}

/// The message about the first sysctl that the pod must not set.
pub fn forbidden(spec: &PodSpec, allowed: &[SysctlPattern]) -> Option<String> {
    let sysctls = spec.security_context.as_ref()?.sysctls.as_ref()?;
    sysctls.iter().find_map(|sysctl| {
        let name = dotted(&sysctl.name);
        let is_safe = SAFE.iter().any(|safe| *safe == name);
        let is_allowed = is_safe || allowed.iter().any(|pattern| pattern.matches(&name));
        let why = match sysctl_namespace(&name).filter(|_| is_allowed) {
            None => "not allowlisted",
            Some("net") if spec.host_network == Some(true) => "not allowed with host net enabled",
            Some("ipc") if spec.host_ipc == Some(true) => "not allowed with host ipc enabled",
            Some(_) => return None,
        };
        Some(format!("forbidden sysctl: {name:?} {why}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_names_of_a_pods_own_namespaces_can_be_allowed() {
        for text in ["net.*", "net/core/somaxconn", "kernel.msg*", "kernel.shm*", "kernel.sem", "fs.mqueue.*"] {
            assert!(text.parse::<SysctlPattern>().is_ok(), "{text}");
        }
        for text in ["*", "kernel.*", "net*", "vm.max_map_count", "kernel.hostname", "fs.*"] {
            assert_eq!(text.parse::<SysctlPattern>(), Err(PatternError::NotNamespaced), "{text}");
        }
        for text in ["", "net.*.foo", "net.", "net..a", "Net.a", "net.**", " net.a"] {
            assert_eq!(text.parse::<SysctlPattern>(), Err(PatternError::Syntax), "{text:?}");
        }
    }

    #[test]
    fn a_pod_sets_what_is_safe_or_allowed_unless_it_shares_the_namespace_with_the_node() {
        let allowed = ["net.core.*", "net/ipv4/conf/eth0.1/rp_filter", "fs.mqueue.*"].map(|text| text.parse().unwrap());
        let verdict = |name: &str, host: bool| {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let spec = json!({"containers": [], "hostNetwork": host, "hostIPC": host, "securityContext": sysctls});
            forbidden(&serde_json::from_value(spec).unwrap(), &allowed)
        };
        for name in [
            "net.ipv4.tcp_notsent_lowat",
            "kernel.shm_rmid_forced",
            "net/core/somaxconn",
            "net.ipv4.conf.eth0/1.rp_filter",
            "fs.mqueue.a",
        ] {
            assert_eq!(verdict(name, false), None, "{name}");
        }
        assert_eq!(verdict("kernel.msgmax", false).unwrap(), "forbidden sysctl: \"kernel.msgmax\" not allowlisted");
        assert!(verdict("net.ipv4.conf.eth0/1.rp_filter2", false).is_some());
        assert!(verdict("net.core.somaxconn", true).unwrap().ends_with("not allowed with host net enabled"));
        assert!(verdict("fs.mqueue.msg_max", true).unwrap().ends_with("not allowed with host ipc enabled"));
    }
}
