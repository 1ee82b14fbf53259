//! `coracle agent`: its flags, checked.

use anyhow::bail;
use coracle_admission::node_restriction::is_forbidden;
use coracle_common::join::JoinToken;
use coracle_node::Settings;

use super::node::NodeArgs;
use super::settings::Faults;

/// Checks all flags; every fault is reported in one go.
pub fn check(args: NodeArgs) -> anyhow::Result<Settings> {
    let mut faults = Faults::default();
    let node = args.check(&mut faults)?;
    for (key, value) in node.iter().flat_map(|node| &node.labels).filter(|(key, _)| is_forbidden(key)) {
        faults.0.push(format!(
            "--node-label \"{key}={value}\": a node may not set this label on itself; remove it, and after the node has joined run \
             `kubectl label node NAME {key}={value}`"
        ));
    }
    let server = args.check_server(&mut faults);
    let token = args.check_token(&mut faults).and_then(|text| match JoinToken::parse(&text) {
        Ok(token) => Some(token),
        Err(error) => {
            faults.0.push(format!("--token: {error}"));
            None
        }
    });
    let (Some(node), true) = (node, faults.0.is_empty()) else {
        bail!("invalid settings:\n  {}", faults.0.join("\n  "));
    };
    Ok(Settings { data_dir: args.data_dir, server, token, is_metered: args.metered, node })
}
