//! The examples with which the help of each command opens.

use clap::Command;

/// clap's default layout, with `before-help` below the summary instead of above it.
const TEMPLATE: &str = "{about-with-newline}\n{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// Command lines without the program's name. The first word selects the help that shows the line.
const EXAMPLES: &str = "\
server --tls-san k8s.example.com
server --server https://192.0.2.1:6443 --token-file server-token
agent --server https://192.0.2.1:6443 --token-file agent-token
images push app:1 --restart
images serve --namespace shop
images ls --cluster
images import app.tar
images pull nginx:1.29
kubectl get pods --all-namespaces
kubeconfig --merge
kubeconfig > laptop.yaml
kubeconfig --user jane --group dev --ttl 30d > jane.yaml
kubeconfig revoke --user jane
status
status --verbose
status -o json
status -n shop
status deployment/web -n shop
status https://shop.example.com/cart
status --kubeconfig laptop.yaml
deleted-pods list -n shop
deleted-pods logs deployment/web -n shop
deleted-pods logs db-0 --previous --tail 100
alert test
report
report /tmp/report.tar.gz --timeout 2m
dashboard
dashboard --bind-address 0.0.0.0 --tls-san dashboard.example.com
dev up --publish 8080:80
dev up shop --servers 3 --agents 2 -- --disable ingress
dev kill shop-server-1
dev exec shop-server-2 coracle status
dev down shop
member list
member hash
member remove server-3
member takeover
member locate 192.0.2.11 192.0.2.12
node add pi@192.0.2.7
node add --server root@192.0.2.2 root@192.0.2.3
node add pi@192.0.2.8 -- --node-name edge-8
node remove pi@192.0.2.7
node revoke edge-7
token create --ttl 1h --print-join-command --install
token rotate
backup
backup --check
snapshot save --name before-change
snapshot ls
snapshot verify FILE --cluster-key cluster.key
snapshot restore s3://backups/shop/
recover /mnt/nas/backups
recover s3://backups/shop --s3-endpoint s3.example.com --passphrase-file passphrase
recover /mnt/nas/backups --lost node-3
volume ls
volume ls shop/data
volume backup shop/data
volume restore shop/data --at 2026-01-31
volume restore shop/data --as trial
volume move shop/data --to node-2
volume move --from old-node
volume replicate shop/data
migrate --check
migrate
migrate --revert
migrate --finish
upgrade 0.2.0 --dry-run
upgrade 0.2.0
upgrade --rollback
certificate check
certificate rotate-ca --trust-old-for 7d
secrets-encrypt status
secrets-encrypt rotate-keys
clock
clock accept
check-config --data-dir /srv/coracle
ready && echo ready
stop-pods && systemctl stop coracle
show-config server
show-config agent --config new-config.yaml
reset-identity --backup /media/usb/identity.tar.gz
install
install agent --server https://192.0.2.1:6443 --token-file /etc/coracle/token
uninstall --keep-data
version -o json
completion bash > /etc/bash_completion.d/coracle";

/// Adds its examples to the help of a command.
pub fn add(command: Command) -> Command {
    let mut text = String::from("Examples:");
    for line in EXAMPLES.lines().filter(|line| line.split(' ').next() == Some(command.get_name())) {
        text.push_str("\n  coracle ");
        text.push_str(line);
    }
    command.before_help(text).help_template(TEMPLATE)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn every_example_parses() {
        for line in EXAMPLES.lines() {
            let arguments = line.split(' ').take_while(|word| !matches!(*word, ">" | "&&"));
            if let Err(error) = Cli::try_parse_from(std::iter::once("coracle").chain(arguments)) {
                panic!("coracle {line}: {error}");
            }
        }
    }

    #[test]
    fn the_help_of_every_command_opens_with_an_example() {
        for command in Cli::command().get_subcommands_mut() {
            let opening = format!("Examples:\n  coracle {}", command.get_name());
            for help in [command.render_help().to_string(), command.render_long_help().to_string()] {
                let (_summary, rest) = help.split_once("\n\n").unwrap();
                assert!(rest.starts_with(&opening), "{help}");
            }
        }
    }
}
