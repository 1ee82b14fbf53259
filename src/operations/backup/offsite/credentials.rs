//! Where the access key comes from: the settings, the `AWS_*` variables, the shared credentials file, or the instance's role.

use std::path::PathBuf;

use url::Url;

use super::options::{
    ACCESS_KEY, CREDENTIALS_FILE, Key, METADATA_ENDPOINT, Options, PROFILE, SECRET_KEY, SESSION_TOKEN,
};

const DEFAULT_METADATA_ENDPOINT: &str = "http://169.254.169.254";

/// How requests are signed.
pub(super) enum Credentials {
    Static {
        access_key: String,
        secret_key: String,
        session_token: Option<String>,
    },
    /// Temporary keys from the instance metadata service at this URL.
    InstanceRole(Url),
}

/// The first source that has a key. The metadata service is never a fallback: outside a cloud, any machine on the link could
/// respond at its address.
pub(super) fn find(options: &Options, uses_instance_role: bool) -> Result<Credentials, String> {
    if uses_instance_role {
        if options.get(Key::AccessKey).is_some() {
            return Err("--snapshot-s3-instance-role: contradicts snapshot-s3-access-key; remove one".to_owned());
        }
        let text = options.variable(METADATA_ENDPOINT).unwrap_or(DEFAULT_METADATA_ENDPOINT);
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        return url.map(Credentials::InstanceRole).ok_or_else(|| format!("{METADATA_ENDPOINT}: expected a URL"));
    }
    let setting = |key, variable| options.get(key).or_else(|| options.variable(variable));
    // A token in the environment belongs to the key in the environment.
    let token = match options.get(Key::AccessKey) {
        Some(key) if options.variable(ACCESS_KEY) != Some(key) => options.get(Key::SessionToken),
        _ => setting(Key::SessionToken, SESSION_TOKEN),
    };
    match (setting(Key::AccessKey, ACCESS_KEY), setting(Key::SecretKey, SECRET_KEY)) {
        (Some(access_key), Some(secret_key)) => checked(access_key, secret_key, token),
        (Some(_), None) => Err(format!("--snapshot-s3-secret-key: required with an access key; or set {SECRET_KEY}")),
        (None, Some(_)) => Err(format!("--snapshot-s3-access-key: required with a secret key; or set {ACCESS_KEY}")),
        (None, None) => from_file(options),
    }
}

fn from_file(options: &Options) -> Result<Credentials, String> {
    let default = || std::env::home_dir().unwrap_or_else(|| "/root".into()).join(".aws/credentials");
    let path = options.variable(CREDENTIALS_FILE).map_or_else(default, PathBuf::from);
    let profile = options.variable(PROFILE).unwrap_or("default");
    let text = match coracle_schema::text::read(&path) {
        Err(error) if !error.is_not_found() => return Err(format!("read the AWS credentials file {error}")),
        text => text.unwrap_or_default(),
    };
    let header = format!("[{profile}]");
    let value = |name: &str| {
        let section = text.lines().map(str::trim).skip_while(|line| *line != header).skip(1);
        let mut entries = section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
        entries.find(|(key, _)| key.trim().eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    };
    match (value(ACCESS_KEY), value(SECRET_KEY)) {
        (Some(access_key), Some(secret_key)) => checked(access_key, secret_key, value(SESSION_TOKEN)),
        _ => Err(format!(
            "--snapshot-s3-access-key: no credentials found; set it and snapshot-s3-secret-key, or {ACCESS_KEY} and \
             {SECRET_KEY}, or the profile {profile:?} in {}; on EC2, set snapshot-s3-instance-role",
            path.display()
        )),
    }
}

/// The access key and the token are sent in headers.
fn checked(access_key: &str, secret_key: &str, session_token: Option<&str>) -> Result<Credentials, String> {
    for (name, text) in [("access-key", access_key), ("session-token", session_token.unwrap_or_default())] {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("--snapshot-s3-{name}: expected printable ASCII characters without spaces"));
        }
    }
    Ok(Credentials::Static {
        access_key: access_key.to_owned(),
        secret_key: secret_key.to_owned(),
        session_token: session_token.filter(|token| !token.is_empty()).map(str::to_owned),
    })
}
