//! The nodes that have not reported since the restore, and the one command for each.

use std::time::Duration;

use anyhow::bail;
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::conditions;
use coracle_apimachinery::failover::{CLUSTER_RESTORED, is_unseen_since_restore};
use coracle_apimachinery::release::stamp;
use coracle_auth::node_claims::REPLACEMENT_GROUP;
use coracle_backup::offsite::options::Key;
use coracle_server::admin::endpoints;
use http::Method;
use k8s_openapi::api::core::v1::Node;

use super::RecoverArgs;
use crate::cli::client::{Client, print_line};
use crate::cli::terminal::shell_word;
use crate::cli::{install, token};
use crate::configuration::flags::s3;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The S3 flags that a further server needs, and that are no secrets.
const PRINTED_S3_FLAGS: [Key; 5] = [Key::Endpoint, Key::EndpointCa, Key::Insecure, Key::Region, Key::BucketLookupType];

#[derive(Default)]
pub(super) struct Machine {
    pub name: String,
    pub is_ready: bool,
    pub is_unseen: bool,
    /// It is unseen, and its grace period has not ended.
    pub is_awaited: bool,
    pub is_server: bool,
}

pub(super) fn list(client: &Client) -> anyhow::Result<Vec<Machine>> {
    let mut machines = Vec::new();
    client.scan(&NODES.collection(""), &mut |json| {
        let Node { metadata, status, .. } = coracle_apimachinery::json::from_slice(json)?;
        let ready = status.as_ref().and_then(|status| conditions::find(&status.conditions, "Ready"));
        let reason = ready.and_then(|ready| ready.reason.as_deref());
        machines.push(Machine {
            name: metadata.name.unwrap_or_default(),
            is_ready: ready.is_some_and(|ready| ready.status == "True"),
            is_unseen: is_unseen_since_restore(reason),
            is_awaited: reason == Some(CLUSTER_RESTORED),
            is_server: metadata.labels.is_some_and(|labels| labels.contains_key(SERVER_LABEL)),
        });
        Ok(())
    })?;
    Ok(machines)
}

/// Deletes the Nodes of `--lost` and `--all-lost`. One that is gone already may have been deleted by an earlier run.
pub(super) fn delete_lost(args: &RecoverArgs, client: &Client) -> anyhow::Result<()> {
    let machines = list(client)?;
    if let Some(alive) = machines.iter().find(|machine| args.lost.contains(&machine.name) && !machine.is_unseen) {
        bail!("--lost {}: that node has reported since the restore; no node was deleted", alive.name);
    }
    for name in args.lost.iter().filter(|name| machines.iter().all(|machine| machine.name != **name)) {
        print_line(format_args!("--lost {name}: the cluster has no such node."));
    }
    let is_lost = |machine: &&Machine| machine.is_unseen && (args.all_lost || args.lost.contains(&machine.name));
    for Machine { name, .. } in machines.iter().filter(is_lost) {
        client.send(Method::DELETE, &NODES.object("", name), &())?;
        print_line(format_args!("The node {name} is deleted."));
    }
    Ok(())
}

/// Prints nothing if all have reported.
pub(super) fn print_commands(args: &RecoverArgs, client: &Client, machines: &[Machine]) -> anyhow::Result<()> {
    let (servers, agents): (Vec<_>, Vec<_>) = machines.iter().filter(|it| it.is_unseen).partition(|it| it.is_server);
    if servers.is_empty() && agents.is_empty() {
        return Ok(());
    }
    let url = shell_word(&client.invoke(endpoints::URL)?.url);
    print_line("");
    print_line("These nodes have not reported. To replace one, run its command as root on a new machine within a day:");
    if !servers.is_empty() {
        let token = token::expiring_for_servers(client, &args.instance.data_dir, TOKEN_LIFETIME)?;
        let options = args.s3.absolute_options()?;
        let flag = |key: Key| Some(format!(" --{}={}", s3::name_of(key), shell_word(options.get(key)?)));
        let source = shell_word(&args.destination) + &String::from_iter(PRINTED_S3_FLAGS.into_iter().filter_map(flag));
        for Machine { name, .. } in servers {
            let command = format!("sudo ./coracle recover {source} --join {url} -- --node-name {name}");
            print_line(format_args!("  {name}: {}", with_token(&command, &token)));
        }
        print_line("A server also needs the passphrase, and the same mount or S3 keys as this one.");
    }
    if !agents.is_empty() {
        let (usages, groups) = (["authentication".to_owned()], [REPLACEMENT_GROUP.to_owned()]);
        let token = token::create(client, TOKEN_LIFETIME, "coracle recover", &usages, &groups)?;
        for Machine { name, .. } in agents {
            let arguments = format!("agent --server {url} --node-name {name}");
            print_line(format_args!("  {name}: {}", with_token(&install::command_line(stamp(), &arguments), &token)));
        }
        print_line(format_args!(
            "An agent that has survived keeps its data, and needs only: sudo coracle member locate {url}"
        ));
    }
    print_line("If a node will never return, repeat this command with --lost NODE, or with --all-lost.");
    print_line("");
    Ok(())
}

/// The command for a shell of root. An argument would show the token to `ps`, and sudo logs the variables that it is given too.
fn with_token(command: &str, token: &str) -> String {
    command.replacen("sudo ", &format!("CORACLE_TOKEN={} ", shell_word(token)), 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_a_variable_of_the_installer() {
        assert_eq!(with_token("sudo ./coracle install agent", "a.b"), "CORACLE_TOKEN=a.b ./coracle install agent");
        assert_eq!(with_token("curl URL | sudo sh -s - agent", "a.b"), "curl URL | CORACLE_TOKEN=a.b sh -s - agent");
    }
}
