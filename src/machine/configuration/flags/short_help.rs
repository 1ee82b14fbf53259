//! Which flags `-h` shows.

use clap::{Arg, ArgAction};

use crate::configuration::value::is_switch;

/// The flags that `-h` shows.
const COMMON: [&str; 16] = [
    "cluster-cidr",
    "config",
    "data-dir",
    "disable",
    "disable-agent",
    "https-listen-port",
    "node-ip",
    "node-label",
    "node-name",
    "server",
    "service-cidr",
    "tls-san",
    "token",
    "token-file",
    "verbose",
    "write-kubeconfig",
];

/// Hides an uncommon flag from `-h`, and shortens the placeholder of a boolean value.
pub fn abridge(flag: Arg) -> Arg {
    let is_common = flag.get_long().is_some_and(|name| COMMON.contains(&name));
    let takes_boolean = is_switch(&flag) && matches!(flag.get_action(), ArgAction::Set);
    let flag = flag.hide_short_help(!is_common);
    if takes_boolean { flag.value_name("BOOL").hide_possible_values(true) } else { flag }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::configuration::flags::Start;

    #[test]
    fn every_common_flag_exists() {
        let cli = Start::command();
        let server = cli.find_subcommand("server").unwrap();
        for name in COMMON {
            assert!(server.get_arguments().any(|flag| flag.get_long() == Some(name)), "{name}");
        }
    }
}
