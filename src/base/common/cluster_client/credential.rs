//! The parts of a kubeconfig's user that only clients run by people have: credential plug-ins and impersonation.

use std::process::Stdio;
use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::json::text;
use coracle_http::kubeconfig_file::{Cluster, Context, Exec, User};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

/// A plug-in may wait for a sign-in in a browser.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(300);
const OUTPUT_MAX: u64 = 1 << 20;

/// Why the user of a kubeconfig has no credential.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("the credential plug-in {command:?} {problem}")]
    Plugin { command: String, problem: String },
    #[error("{0:?} cannot be sent in an impersonation header")]
    Impersonation(String),
}

/// Replaces the user's `exec` by the credential that the program prints, and returns when that expires.
pub(crate) async fn run_plugin(context: &mut Context) -> Result<Option<jiff::Timestamp>, CredentialError> {
    let Some(exec) = context.user.exec.take() else { return Ok(None) };
    let failed = |problem: String| CredentialError::Plugin { command: exec.command.display().to_string(), problem };
    let output = tokio::time::timeout(PLUGIN_TIMEOUT, output(&exec, &context.cluster)).await;
    let output = output.map_err(|_| failed("timed out".to_owned()))?.map_err(failed)?;
    let printed: Value = serde_json::from_slice(&output).map_err(|_| failed("printed no JSON".to_owned()))?;
    let member = |key| Some(text(&printed["status"], key)).filter(|value| !value.is_empty());
    let user = &mut context.user;
    if let (Some(chain), Some(key)) = (member("clientCertificateData"), member("clientKeyData")) {
        (user.client_certificate_data, user.client_key_data) =
            (Some(STANDARD.encode(chain)), Some(STANDARD.encode(key)));
    } else if member("token").is_none() {
        return Err(failed("printed neither status.token nor a certificate with its key".to_owned()));
    }
    user.token = member("token").map(str::to_owned);
    Ok(member("expirationTimestamp").and_then(|time| time.parse().ok()))
}

/// The plug-in's messages go to the terminal. It gets no input, which belongs to the command.
async fn output(exec: &Exec, cluster: &Cluster) -> Result<Vec<u8>, String> {
    let mut request =
        json!({ "apiVersion": exec.api_version, "kind": "ExecCredential", "spec": { "interactive": false } });
    if exec.provide_cluster_info {
        let from_file = || Some(STANDARD.encode(std::fs::read(cluster.certificate_authority.as_ref()?).ok()?));
        request["spec"]["cluster"] = json!({
            "server": cluster.server,
            "tls-server-name": cluster.tls_server_name,
            "certificate-authority-data": cluster.certificate_authority_data.clone().or_else(from_file),
        });
    }
    let mut command = Command::from(crate::child::command_with_credentials(&exec.command));
    command.args(&exec.args).envs(exec.env.iter().map(|variable| (&variable.name, &variable.value)));
    command.env("KUBERNETES_EXEC_INFO", request.to_string()).stdin(Stdio::null()).stdout(Stdio::piped());
    let started = command.kill_on_drop(true).spawn();
    let mut child =
        started.map_err(|error| format!("cannot be started: {error} {}", exec.install_hint).trim().to_owned())?;
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(OUTPUT_MAX).read_to_end(&mut output).await.map_err(|error| format!("cannot be read: {error}"))?;
    }
    match child.wait().await {
        Ok(status) if status.success() => Ok(output),
        Ok(status) => Err(format!("failed with {status}")),
        Err(error) => Err(format!("failed: {error}")),
    }
}

/// Without these headers, the dashboard would have more rights than kubectl with the same kubeconfig.
pub(crate) fn impersonation(user: &User) -> Result<HeaderMap, CredentialError> {
    let named = [("user", user.as_user.as_slice()), ("uid", user.as_uid.as_slice()), ("group", &user.as_groups)];
    let escape =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02x}") };
    let extra = user
        .as_user_extra
        .iter()
        .map(|(key, values)| (format!("extra-{}", key.bytes().map(escape).collect::<String>()), values.as_slice()));
    let mut headers = HeaderMap::new();
    for (suffix, values) in named.into_iter().map(|(suffix, values)| (suffix.to_owned(), values)).chain(extra) {
        for value in values.iter().filter(|value| !value.is_empty()) {
            let name = HeaderName::try_from(format!("impersonate-{suffix}"));
            let (Ok(name), Ok(header)) = (name, HeaderValue::from_bytes(value.as_bytes())) else {
                return Err(CredentialError::Impersonation(value.clone()));
            };
            headers.append(name, header);
        }
    }
    Ok(headers)
}
