//! The configuration of an image, as docker and OCI write it.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::json::{self, Field, fields};
use super::platform::{Fit, Platform};

/// Characters of a platform's name that are kept.
const PLATFORM_MAX: usize = 40;

/// The part of an image's configuration that running it needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageConfig {
    /// `user`, `uid`, `user:group`, `uid:gid`; empty is root.
    pub user: String,
    pub env: Vec<String>,
    #[serde(deserialize_with = "stored_entrypoint")]
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    pub working_dir: String,
    pub stop_signal: String,
    pub volumes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The platform that the image states, such as `linux/arm64`, if this machine's processor does not run it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub foreign_platform: String,
}

impl ImageConfig {
    /// The user as a number when it is written as one (CRI's `uid`), for the kubelet's `runAsNonRoot` check.
    pub fn uid(&self) -> Option<i64> {
        let user = self.user.split(':').next().unwrap_or("");
        if user.is_empty() { Some(0) } else { user.parse().ok() }
    }

    /// The user's name when it is not a number (CRI's `username`).
    pub fn username(&self) -> &str {
        if self.uid().is_some() { "" } else { self.user.split(':').next().unwrap_or("") }
    }
}

/// What is read from a configuration.
pub struct ParsedConfig {
    pub platform: Platform,
    pub diff_ids: Vec<String>,
    pub config: ImageConfig,
}

#[derive(Default)]
struct Document {
    platform: Platform,
    execution: Execution,
    rootfs: Rootfs,
}

#[derive(Default)]
struct Execution {
    config: ImageConfig,
    volumes: BTreeMap<String, IgnoredAny>,
}

#[derive(Default)]
struct Rootfs {
    diff_ids: Vec<String>,
}

impl Field for Document {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        self.platform.read(json)?;
        fields(json, &mut [("config", &mut self.execution), ("rootfs", &mut self.rootfs)])
    }
}

impl Field for Execution {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        let config = &mut self.config;
        fields(
            json,
            &mut [
                ("user", &mut config.user),
                ("env", &mut config.env),
                ("entrypoint", &mut config.entrypoint),
                ("cmd", &mut config.cmd),
                ("workingdir", &mut config.working_dir),
                ("stopsignal", &mut config.stop_signal),
                ("labels", &mut config.labels),
                ("volumes", &mut self.volumes),
            ],
        )
    }
}

impl Field for Rootfs {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(json, &mut [("diff_ids", &mut self.diff_ids)])
    }
}

/// Reads a configuration.
pub fn parse_config(text: &[u8]) -> Result<ParsedConfig, serde_json::Error> {
    let Document { platform, execution: Execution { mut config, volumes }, rootfs } = json::parse(text)?;
    config.volumes = volumes.into_keys().collect();
    config.entrypoint = effective_entrypoint(config.entrypoint);
    if platform.fit() == Fit::Foreign {
        config.foreign_platform = platform.to_string().chars().take(PLATFORM_MAX).collect();
    }
    Ok(ParsedConfig { platform, diff_ids: rootfs.diff_ids, config })
}

/// Reads the entrypoint from the store's index, where it may be stored as the image spelled it.
fn stored_entrypoint<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Vec::deserialize(deserializer).map(effective_entrypoint)
}

/// `ENTRYPOINT [""]` is how a Dockerfile resets the entrypoint of its base image.
fn effective_entrypoint(entrypoint: Vec<String>) -> Vec<String> {
    if entrypoint == [""] { Vec::new() } else { entrypoint }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> ImageConfig {
        parse_config(text.as_bytes()).unwrap().config
    }

    #[test]
    fn keys_match_in_any_letter_case() {
        let text = r#"{"Architecture":"arm64","CONFIG":{"user":"1000","cmd":["a"],"WORKINGDIR":"/w","ſtopſignal":"INT",
            "volumes":{"/Data":{},"/data":null}},"RootFS":{"Diff_IDs":["x"]}}"#;
        let ParsedConfig { platform, diff_ids, config } = parse_config(text.as_bytes()).unwrap();
        assert_eq!((platform.to_string(), diff_ids), ("linux/arm64".to_owned(), vec!["x".to_owned()]));
        assert_eq!([config.user, config.working_dir, config.stop_signal], ["1000", "/w", "INT"]);
        assert_eq!(config.cmd, ["a"]);
        assert_eq!(config.volumes, ["/Data", "/data"]);
    }

    #[test]
    fn repeated_keys_and_nulls_follow_go() {
        let config = config(
            r#"{"config":{"User":"0","Env":["A=1"],"Cmd":["a","b"],"Labels":{"a":"1"}},"config":null,
                "Config":{"user":"7","USER":null,"Env":null,"Cmd":["c"],"Labels":{"b":null},"Entrypoint":["e",null]}}"#,
        );
        assert_eq!((config.user.as_str(), config.env.len()), ("7", 0));
        assert_eq!(config.cmd, ["c"]);
        assert_eq!(config.entrypoint, ["e", ""]);
        assert_eq!(config.labels, [("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())].into());
    }

    #[test]
    fn an_entrypoint_of_one_empty_string_is_none() {
        assert!(config(r#"{"config":{"Entrypoint":[""]}}"#).entrypoint.is_empty());
        assert_eq!(config(r#"{"config":{"Entrypoint":["",""]}}"#).entrypoint.len(), 2);
        assert!(serde_json::from_str::<ImageConfig>(r#"{"entrypoint":[""]}"#).unwrap().entrypoint.is_empty());
    }

    #[test]
    fn invalid_unicode_is_replaced() {
        let parsed = parse_config(b"{\"author\":\"\xe9\",\"config\":{\"Env\":[\"A=\xe9\",\"B=\\ud800!\"]}}").unwrap();
        assert_eq!(parsed.config.env, ["A=\u{fffd}", "B=\u{fffd}!"]);
    }

    #[test]
    fn errors_name_the_field() {
        let error = |text: &str| parse_config(text.as_bytes()).err().unwrap().to_string();
        let wrong_type = error(r#"{"config":{"Cmd":"sh"}}"#);
        assert!(wrong_type.starts_with("config: cmd: invalid type: string \"sh\", expected a list"), "{wrong_type}");
        let endless = format!(r#"{{"config":{{"Env":[{}""]}}}}"#, r#""","#.repeat(1 << 16));
        assert!(error(&endless).contains("env: more than 65536 items"));
    }
}
