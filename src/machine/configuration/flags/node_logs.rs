//! Flags about the logs of containers and of the machine. Names are the kubelet's.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use coracle_apimachinery::quantity::Quantity;
use coracle_kubelet::LogOptions;

use super::settings::Faults;

/// Where collectors of logs look.
pub const POD_LOGS: &str = "/var/log/pods";

/// Where containers log, and how much of it is kept.
#[derive(Debug, Clone, Args)]
pub struct NodeLogArgs {
    /// Directory for pod logs (default: /var/log/pods, or DATA/agent/logs/pods for a further instance)
    #[arg(long, env = "CORACLE_POD_LOGS_DIR", value_name = "DIR", help_heading = "Node")]
    pub pod_logs_dir: Option<PathBuf>,
    /// Size at which a container's log is rotated
    #[arg(
        long,
        env = "CORACLE_CONTAINER_LOG_MAX_SIZE",
        default_value = "10Mi",
        value_name = "QUANTITY",
        help_heading = "Node"
    )]
    pub container_log_max_size: String,
    /// Number of log files to keep per container
    #[arg(long, env = "CORACLE_CONTAINER_LOG_MAX_FILES", default_value_t = 5, value_name = "N", help_heading = "Node")]
    pub container_log_max_files: u32,
    /// Disk space for the logs of deleted pods, which are kept for a day; 0 turns this off and removes them
    #[arg(
        long,
        env = "CORACLE_DELETED_POD_LOGS_SIZE",
        default_value = "128Mi",
        value_name = "QUANTITY",
        help_heading = "Node"
    )]
    pub deleted_pod_logs_size: String,
    /// Serve the files in /var/log at /api/v1/nodes/NAME/proxy/logs/
    #[arg(long, env = "CORACLE_ENABLE_SYSTEM_LOG_HANDLER", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, help_heading = "Node")]
    pub enable_system_log_handler: bool,
    /// Also serve the journal of a service at /api/v1/nodes/NAME/proxy/logs/?query=SERVICE
    #[arg(long, env = "CORACLE_ENABLE_SYSTEM_LOG_QUERY", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub enable_system_log_query: bool,
}

impl NodeLogArgs {
    /// As the agent takes them; what is wrong is noted.
    pub(super) fn check(&self, data_dir: &Path, faults: &mut Faults) -> LogOptions {
        let dir = faults.folder("pod-logs-dir", self.pod_logs_dir.as_deref());
        if self.container_log_max_files < 2 {
            faults.0.push(format!("--container-log-max-files {}: expected 2 or more", self.container_log_max_files));
        }
        if self.enable_system_log_query && !self.enable_system_log_handler {
            faults.0.push("--enable-system-log-query: expected --enable-system-log-handler=true too".to_owned());
        }
        let size = &self.container_log_max_size;
        let max_bytes = faults.check("container-log-max-size", size, bytes(size)).unwrap_or_default();
        let size = &self.deleted_pod_logs_size;
        let deleted_max_bytes = faults.check("deleted-pod-logs-size", size, bytes_or_zero(size)).unwrap_or_default();
        // Of several instances on a machine one has the folders that everybody knows.
        let known = || super::standard_dirs::belong_to(data_dir).then(|| POD_LOGS.into());
        let dir = dir.or_else(known);
        LogOptions {
            dir,
            max_bytes,
            max_files: self.container_log_max_files,
            deleted_max_bytes,
            serves_system_logs: self.enable_system_log_handler,
            serves_system_log_queries: self.enable_system_log_query,
        }
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    parse(text).filter(|bytes| *bytes > 0).ok_or_else(|| "expected a size of more than 0, such as 10Mi".to_owned())
}

/// A number without a unit, or `128m`, would keep nothing without a word.
fn bytes_or_zero(text: &str) -> Result<u64, String> {
    let bytes = parse(text).filter(|bytes| *bytes == 0 || *bytes >= 64 << 10);
    bytes.ok_or_else(|| "expected 0, or a size of at least 64Ki, such as 128Mi".to_owned())
}

fn parse(text: &str) -> Option<u64> {
    // The value of a quantity that is too large is capped.
    let bytes = Some(Quantity::parse(text).ok()?.value()).filter(|bytes| *bytes < i64::MAX)?;
    u64::try_from(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_node::DATA_DIR;

    #[test]
    fn only_the_instance_of_the_default_folder_logs_where_collectors_look() {
        let args = |dir: Option<&str>, size: &str, files| NodeLogArgs {
            pod_logs_dir: dir.map(PathBuf::from),
            container_log_max_size: size.to_owned(),
            container_log_max_files: files,
            deleted_pod_logs_size: "0".to_owned(),
            enable_system_log_handler: true,
            enable_system_log_query: false,
        };
        let mut faults = Faults::default();
        let dir = |args: NodeLogArgs, data: &str, faults: &mut Faults| args.check(Path::new(data), faults).dir;
        assert_eq!(dir(args(None, "10Mi", 5), DATA_DIR, &mut faults), Some(POD_LOGS.into()));
        assert_eq!(dir(args(None, "10Mi", 5), "/srv/other", &mut faults), None);
        assert_eq!(dir(args(Some("/logs/pods"), "1k", 2), "/srv/other", &mut faults), Some("/logs/pods".into()));
        assert!(faults.0.is_empty(), "{:?}", faults.0);
        args(Some("logs"), "0", 1).check(Path::new(DATA_DIR), &mut faults);
        assert_eq!(faults.0.len(), 3, "{:?}", faults.0);
    }

    #[test]
    fn an_invalid_size_gets_an_example() {
        for size in ["1MB", "ten", "0", "-1Mi"] {
            assert_eq!(bytes(size).unwrap_err(), "expected a size of more than 0, such as 10Mi", "{size}");
        }
        for size in ["128", "128m", "off", "-1Mi", "1e99"] {
            assert!(bytes_or_zero(size).unwrap_err().ends_with("such as 128Mi"), "{size}");
        }
    }
}
