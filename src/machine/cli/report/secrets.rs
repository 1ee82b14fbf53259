//! Where a machine has secret values. Its configuration may be the fault that is reported, so nothing here requires a valid one.

use std::path::{Path, PathBuf};

use clap::{Arg, CommandFactory};
use coracle_schema::yaml::{self, Content, Node};

use super::scrubber::Scrubber;
use crate::cli::args::Cli;
use crate::cli::invocation::Invocation;
use crate::configuration::CONFIG;
use crate::configuration::file::files_in;
use crate::configuration::secrecy::{self, Secrecy};
use crate::configuration::sources::{self, find_flag};

/// Below the data directory.
const TOKEN_FILES: [&str; 6] =
    ["agent-join-token", "agent/node.secret", "join-token", "server/agent-token", "server/node-token", "server/token"];
/// Where only a name suggests a secret, a shorter value is a switch, a number or a name.
const MIN_GUESSED: usize = 6;
/// Files that are read; they can refer to each other.
const MAX_FILES: usize = 256;

/// Adds the secrets in the arguments, the environment and the files of an instance.
pub(super) fn learn(invocation: &Invocation, data_dir: &Path, scrubber: &mut Scrubber) {
    let cli = Cli::command();
    let Some(server) = cli.find_subcommand("server") else { return };
    let mut search = Search { server, scrubber, read: Vec::new() };
    let variable = |name: &str| invocation.environment.get(name).cloned();
    let given = sources::lenient(server, &invocation.arguments, &variable);
    for (name, values) in &given {
        values.iter().for_each(|value| search.setting(name, &value.text));
    }
    invocation.environment.iter().for_each(|(name, value)| search.setting(name, value));
    for flag in server.get_arguments() {
        if let (Some(name), [default]) = (flag.get_long(), flag.get_default_values()) {
            search.setting(name, &default.to_string_lossy());
        }
    }
    let config = given.get("config").and_then(|values| values.last()).map_or(CONFIG, |value| value.text.as_str());
    let home = variable("HOME").unwrap_or_else(|| "/root".to_owned());
    let aws = variable("AWS_SHARED_CREDENTIALS_FILE").unwrap_or_else(|| format!("{home}/.aws/credentials"));
    for path in
        files_in(format!("{config}.d").as_ref(), &["yaml", "yml"]).into_iter().chain([config.into(), aws.into()])
    {
        search.document(&path);
    }
    TOKEN_FILES.iter().for_each(|name| search.secret_file(&data_dir.join(name)));
}

/// Adds a value of a Secret or a container's variable if its name suggests a secret, and else the credentials of its URLs.
pub(super) fn learn_named(name: &str, value: &str, scrubber: &mut Scrubber) {
    if secrecy::of(name) == Secrecy::Secret && value.len() >= MIN_GUESSED {
        scrubber.learn(value);
    }
    for range in secrecy::in_value(value) {
        let credentials = &value[range];
        let password = credentials.split_once(':').map_or(credentials, |(_, password)| password);
        if password.len() >= MIN_GUESSED {
            scrubber.learn(password);
        }
    }
}

struct Search<'a> {
    server: &'a clap::Command,
    scrubber: &'a mut Scrubber,
    read: Vec<PathBuf>,
}

impl Search<'_> {
    /// `key` is a flag, its variable, or a key of any other file.
    fn setting(&mut self, key: &str, value: &str) {
        let key = key.trim_start_matches("CORACLE_").trim_start_matches("K3S_").trim_matches(['-', '+']);
        let key = key.to_ascii_lowercase().replace('_', "-");
        let flag = find_flag(self.server, &key).and_then(Arg::get_long);
        match secrecy::of(flag.unwrap_or(&key)) {
            Secrecy::Secret if flag.is_some() => self.secret(value),
            Secrecy::SecretFile => self.secret_file(value.as_ref()),
            Secrecy::Document => self.document(value.as_ref()),
            Secrecy::Secret | Secrecy::Public => learn_named(flag.unwrap_or(&key), value, self.scrubber),
        }
        if let Some((inner, value)) = value.split_once('=').filter(|_| key.ends_with("-arg")) {
            self.setting(inner, value);
        }
    }

    /// A message may quote only the secret half of a join token, or only the path of a URL.
    fn secret(&mut self, value: &str) {
        let value = value.trim();
        self.scrubber.learn(value);
        if let Some((_, login)) = value.split_once("::") {
            self.scrubber.learn(login.split_once([':', '.']).map_or(login, |(_, secret)| secret));
        }
        learn_named("", value, self.scrubber);
        let path = value.split_once("://").and_then(|(_, rest)| rest.split_once('/')).map_or("", |(_, path)| path);
        let parts = path.split(['/', '?', '&', '=']).filter(|part| part.len() >= 2 * MIN_GUESSED);
        parts.chain([path]).for_each(|part| self.scrubber.learn(part));
    }

    fn secret_file(&mut self, path: &Path) {
        let text = self.read(path);
        self.secret(&text);
        text.lines().filter(|line| line.contains("://")).for_each(|line| self.secret(line));
    }

    /// Reads it as YAML, and as lines of `KEY: VALUE` or `KEY = VALUE` in case it is none.
    fn document(&mut self, path: &Path) {
        let text = self.read(path);
        yaml::scan(&text).unwrap_or_default().documents.iter().for_each(|node| self.node("", node));
        for (key, value) in text.lines().filter_map(|line| line.split_once([':', '='])) {
            let value = value.split(" #").next().unwrap_or_default().trim().trim_matches(['"', '\'']);
            self.setting(key.trim_matches([' ', '\t', '#', '"', '\'']), value);
        }
    }

    fn node(&mut self, key: &str, node: &Node) {
        match &node.content {
            Content::Scalar { text, .. } => self.setting(key, text),
            Content::Sequence(items) => items.iter().for_each(|item| self.node(key, item)),
            Content::Mapping(entries) => {
                // A variable of a credential provider is `{name: NAME, value: VALUE}`.
                let name = entries.iter().find_map(|entry| match &entry.value.content {
                    Content::Scalar { text, .. } if entry.key == "name" => Some(text),
                    _ => None,
                });
                for entry in entries {
                    self.node(name.filter(|_| entry.key == "value").unwrap_or(&entry.key), &entry.value);
                }
            }
        }
    }

    /// Each regular file is read once; a pipe could block.
    fn read(&mut self, path: &Path) -> String {
        if !path.is_file() || self.read.len() == MAX_FILES || self.read.iter().any(|known| known == path) {
            return String::new();
        }
        self.read.push(path.to_owned());
        coracle_schema::text::read_lossy(path).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::Role;

    #[test]
    fn secrets_are_found_in_every_source_of_an_invalid_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let registries = write("registries.yaml", "configs: {r: {auth: {username: public-user, password: planted-1}}}");
        let config = write(
            "c.yaml",
            &format!("tls-san: [\netcd-s3-secret-key: 'planted-2' # x\nprivate-registry: {registries}"),
        );
        write(
            "c.yaml.d/1.yml",
            &format!("snapshot-passphrase-file: {}\nnode-name: public-name", write("p", "planted-3\n")),
        );
        write("server/token", "K10hash::server:planted-4\n");
        write(".aws/credentials", "[default]\naws_secret_access_key = planted-5\n");
        let arguments =
            ["--bogus", "-c", &config, "-t", "planted-6", "--kube-apiserver-arg=oidc-client-secret=planted-7"];
        let home = dir.path().display().to_string();
        let environment = [
            ("HTTPS_PROXY", "http://me:planted-8@public-proxy"),
            ("K3S_AGENT_TOKEN", "planted-9"),
            ("HOME", home.as_str()),
        ];
        let invocation = Invocation {
            role: Role::Server,
            arguments: arguments.map(str::to_owned).into(),
            environment: environment.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        };
        let mut scrubber = Scrubber::default();
        learn(&invocation, dir.path(), &mut scrubber);
        for number in 1..=9 {
            assert_eq!(scrubber.scrub(&format!("planted-{number}")), "<hidden>", "{number}");
        }
        let public = format!("public-user public-name public-proxy {registries} {config}");
        assert_eq!(scrubber.scrub(&public), public);
    }
}
