//! The S3 flags. One table gives those of `coracle server` and those of `coracle snapshot`, each with the names that k3s has.

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches};
use coracle_backup::offsite::options::{Key, Options};

use crate::configuration::process_environment;

/// What the names of the server's S3 flags begin with, and the name of the one that enables uploads.
pub const PREFIX: &str = "snapshot-s3";
/// The value name of a switch.
const SWITCH: &str = "BOOL";
const PASSPHRASE_FILE: [&str; 2] = ["snapshot-passphrase-file", "passphrase-file"];

struct Flag {
    /// `None` for the switch that enables uploads.
    key: Option<Key>,
    /// On the server, in k3s, and on the snapshot commands.
    names: [&'static str; 3],
    value_name: &'static str,
    help: &'static str,
}

macro_rules! flags {
    ($($key:expr, $suffix:literal, $value_name:expr, $help:literal;)*) => {
        &[$(Flag {
            key: $key,
            names: [concat!("snapshot-s3", $suffix), concat!("etcd-s3", $suffix), concat!("s3", $suffix)],
            value_name: $value_name,
            help: $help,
        }),*]
    };
}

const FLAGS: &[Flag] = flags! {
    None, "", SWITCH, "Keep copies of snapshots in S3-compatible storage";
    Some(Key::Endpoint), "-endpoint", "HOST", "Host and optional port, or URL, of the S3 service (default: s3.amazonaws.com)";
    Some(Key::EndpointCa), "-endpoint-ca", "FILE", "Additional CA certificates for the S3 endpoint: a PEM file, or PEM in base64";
    Some(Key::Bucket), "-bucket", "NAME", "S3 bucket, which must exist";
    Some(Key::BucketLookupType), "-bucket-lookup-type", "TYPE", "Whether the S3 bucket is addressed in the host name or the path: auto, dns or path (default: auto)";
    Some(Key::Folder), "-folder", "PATH", "Folder in the S3 bucket";
    Some(Key::Region), "-region", "REGION", "Region of the S3 bucket (default: the one that the service reports, else us-east-1)";
    Some(Key::AccessKey), "-access-key", "KEY", "S3 access key (default: AWS_ACCESS_KEY_ID, then ~/.aws/credentials)";
    Some(Key::SecretKey), "-secret-key", "SECRET", "S3 secret key; other users can see a command line, so prefer the configuration file (default: AWS_SECRET_ACCESS_KEY)";
    Some(Key::SessionToken), "-session-token", "TOKEN", "S3 session token of temporary credentials (default: AWS_SESSION_TOKEN)";
    Some(Key::InstanceRole), "-instance-role", SWITCH, "Fetch S3 credentials from the EC2 instance metadata service";
    Some(Key::ConfigSecret), "-config-secret", "NAME", "Secret in kube-system that holds the S3 settings; ignored if the configuration names a bucket";
    Some(Key::Proxy), "-proxy", "URL", "Proxy for S3, or none (default: HTTPS_PROXY, HTTP_PROXY and NO_PROXY)";
    Some(Key::Insecure), "-insecure", SWITCH, "Connect to the S3 endpoint with plain HTTP";
    Some(Key::SkipSslVerify), "-skip-ssl-verify", SWITCH, "Refused, because certificates are always verified; set the CA of the S3 endpoint instead";
    Some(Key::Sse), "-sse", "TYPE", "Server-side encryption to request from S3: AES256, aws:kms or aws:kms:dsse (default: that of the bucket)";
    Some(Key::SseKmsKeyId), "-sse-kms-key-id", "KEY", "ID or ARN of the KMS key for server-side encryption in S3; implies aws:kms";
    Some(Key::StorageClass), "-storage-class", "CLASS", "Storage class of the copies in S3, such as STANDARD_IA (default: that of the bucket)";
    Some(Key::Timeout), "-timeout", "TIME", "Time for which an S3 request may make no progress (default: 5m)";
    Some(Key::Retention), "-retention", "N", "Number of each server's scheduled snapshots to keep in S3; 0 keeps all (default: --snapshot-retention)";
};

/// The S3 flags of the server, or with `ON_COMMAND` of the snapshot commands.
#[derive(Debug)]
pub struct S3Args<const ON_COMMAND: bool>(pub(crate) Options);

impl<const ON_COMMAND: bool> S3Args<ON_COMMAND> {
    /// The flags, with the environment of this process.
    pub fn options(&self) -> Options {
        self.0.clone().with_environment(process_environment)
    }
}

impl S3Args<true> {
    /// As [`S3Args::options`], with absolute paths: the server has another working directory.
    pub fn absolute_options(&self) -> std::io::Result<Options> {
        let mut options = self.options();
        options.passphrase_file = options.passphrase_file.map(std::path::absolute).transpose()?;
        if let Some(file) = options.values.get_mut(&Key::EndpointCa).filter(|file| Path::new(file).is_file()) {
            *file = std::path::absolute(&*file)?.display().to_string();
        }
        Ok(options)
    }
}

impl<const ON_COMMAND: bool> Args for S3Args<ON_COMMAND> {
    fn augment_args(command: clap::Command) -> clap::Command {
        let flags = FLAGS.iter().map(|flag| {
            let [own, k3s, short] = flag.names;
            let arg = Arg::new(own).alias(k3s).value_name(flag.value_name).help(flag.help).action(ArgAction::Set);
            let is_common = matches!(flag.key, None | Some(Key::Endpoint | Key::Bucket | Key::Folder));
            let arg = if ON_COMMAND { arg.long(short).alias(own).hide_short_help(!is_common) } else { arg.long(own) };
            if flag.value_name != SWITCH {
                return arg;
            }
            let arg = arg.value_parser(BoolishValueParser::new()).hide_possible_values(true);
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        });
        let [own, short] = PASSPHRASE_FILE;
        let passphrase = Arg::new(own).value_name("FILE").value_parser(clap::value_parser!(PathBuf)).help(
            "File containing the passphrase that seals backups (default: CORACLE_SNAPSHOT_PASSPHRASE, else the server token)",
        );
        let passphrase = if ON_COMMAND { passphrase.long(short).alias(own) } else { passphrase.long(own) };
        command.args(flags.chain([passphrase]).map(|arg| arg.global(ON_COMMAND).help_heading("Snapshots in S3")))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl<const ON_COMMAND: bool> FromArgMatches for S3Args<ON_COMMAND> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut options =
            Options { passphrase_file: matches.get_one(PASSPHRASE_FILE[0]).cloned(), ..Options::default() };
        for flag in FLAGS {
            let text = match flag.value_name {
                SWITCH => matches.get_one::<bool>(flag.names[0]).map(bool::to_string),
                _ => matches.get_one::<String>(flag.names[0]).cloned(),
            };
            flag.set(&mut options, text.as_deref().unwrap_or_default());
        }
        Ok(Self(options))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Flag {
    fn set(&self, options: &mut Options, text: &str) {
        match (self.key, text.trim()) {
            (_, "") => {}
            (Some(key), text) => drop(options.values.insert(key, text.to_owned())),
            (None, text) => options.enabled = coracle_schema::text::parse_bool(text),
        }
    }
}

/// The server's flag for a setting.
pub fn name_of(key: Key) -> String {
    FLAGS.iter().find(|flag| flag.key == Some(key)).map_or(PREFIX, |flag| flag.names[0]).to_owned()
}

/// The settings of a server. `setting` looks up a flag by its name, and `environment` a variable.
///
/// # Errors
/// A setting cannot be read.
pub fn configured(
    setting: impl Fn(&str) -> anyhow::Result<Option<String>>,
    environment: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<Options> {
    let passphrase_file = setting(PASSPHRASE_FILE[0])?.map(PathBuf::from);
    let mut configured = Options { passphrase_file, ..Options::default() }.with_environment(environment);
    for flag in FLAGS {
        flag.set(&mut configured, &setting(flag.names[0])?.unwrap_or_default());
    }
    Ok(configured)
}
