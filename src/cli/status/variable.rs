//! What `KUBECONFIG` means to `coracle status`: it selects the cluster unless this machine has one.

use std::io::Write;
use std::path::Path;

use coracle_http::kubeconfig_file::{Context, first_entries};

use super::StatusArgs;
use crate::cli::args::DATA_DIR;
use crate::cli::client::{Output, require_access};
use crate::cli::dashboard::kubeconfigs;
use crate::cli::{agent_status, kubectl, terminal};

/// Whether it is set, and this machine has no instance that the user may read. A named data directory always comes first.
pub fn replaces_instance(data_dir: &Path) -> bool {
    let has_instance = data_dir.join("server").exists() || agent_status::is_agent(data_dir);
    let is_usable = has_instance && require_access(data_dir).is_ok();
    kubectl::variable().is_some() && data_dir.as_os_str() == DATA_DIR && !is_usable
}

/// After a check of this machine, names the cluster of the variable if that is another one. Scripts may parse both streams as JSON.
pub fn note_other_cluster(args: &StatusArgs) {
    let data_dir = &args.instance.data_dir;
    if args.output == Output::Json || kubectl::variable().is_none() {
        return;
    }
    let Some(context) = kubeconfigs(None, data_dir).ok().and_then(|paths| Context::read(&paths, None).ok()) else {
        return;
    };
    let own = kubectl::kubeconfig_of(data_dir).ok().and_then(|path| first_entries(&path).ok());
    if own.is_some_and(|(own, _)| own.certificate_authority_data == context.cluster.certificate_authority_data) {
        return;
    }
    let name = terminal::escape(terminal::shell_word(&context.name));
    let note = format!("note: this command checks this machine; for the cluster of KUBECONFIG, add --context {name}");
    let _ = writeln!(std::io::stderr(), "{note}");
}
