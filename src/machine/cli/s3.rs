//! The S3 settings of a stopped instance.

use clap::CommandFactory;
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::destination::Destination;
use coracle_backup::offsite::options::Options;

use super::args::Cli;
use super::client::Instance;
use super::instance::Lookup;
use crate::configuration::flags::s3;
use crate::configuration::sources::find_flag;

/// The settings of a stopped instance, read as its server would read them, with the flags of a command.
///
/// # Errors
/// The configuration cannot be read.
pub fn without_server(instance: &Instance, flags: Options) -> anyhow::Result<Offsite> {
    let cli = Cli::command();
    let lookup = Lookup::of(instance);
    let setting = |name: &str| -> anyhow::Result<Option<String>> {
        let flag = cli.find_subcommand("server").and_then(|server| find_flag(server, name));
        Ok(flag.map(|flag| lookup.setting(flag)).transpose()?.flatten().map(|value| value.text))
    };
    let mut configured = s3::configured(setting, |name| lookup.of_service(name))?;
    if let Some(destination) = setting("backup-to")?.and_then(|text| Destination::parse(&text).ok()) {
        configured = configured.at(destination);
    }
    let resolv_conf = setting("resolv-conf")?.unwrap_or_else(|| "/etc/resolv.conf".to_owned());
    Ok(Offsite::without_server(configured, flags, resolv_conf.into()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use coracle_backup::offsite::options::Key;

    use super::*;
    use crate::cli::args::Command;

    #[test]
    fn snapshot_commands_take_the_flags_of_k3s_in_any_position() {
        for line in [
            "coracle snapshot save --s3 --s3-bucket b --s3-insecure",
            "coracle etcd-snapshot --etcd-s3 --etcd-s3-bucket=b ls --etcd-s3-insecure=true",
            "coracle snapshot delete --snapshot-s3 name --snapshot-s3-bucket b --s3-insecure --s3-folder=",
        ] {
            let Command::Snapshot(args) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!() };
            let values = [(Key::Bucket, "b".to_owned()), (Key::Insecure, "true".to_owned())].into();
            assert_eq!(args.s3.0, Options { enabled: Some(true), values, ..Options::default() }, "{line}");
        }
    }
}
