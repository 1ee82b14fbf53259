//! How commands reach the running server of an instance: its administrator's kubeconfig lies in the data folder.

use std::fs::File;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use clap::Args;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::{self, Exchange, Target};
use coracle_auth::jwt;
use coracle_common::endpoint::{self, Endpoint};
use coracle_common::join::CaHash;
use coracle_http::client::{Http1Options, http1_once};
use coracle_http::kubeconfig::KubeconfigError;
use coracle_http::kubeconfig_file::first_entries;
use coracle_node::lock::{DataDirLock, pid_file};
use coracle_node::{DATA_DIR, restart_notice};
use coracle_server::admin::endpoints;
use coracle_server::admin_kubeconfig;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt, Limited};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;

use super::terminal;
use crate::configuration::is_agent;

/// The longest response, in bytes.
pub const MAX_RESPONSE: usize = 64 << 20;
/// How long connecting and the whole exchange may take; a snapshot of a large store takes its time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Bounds the wait for a server that restarts again and again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const TIMED_OUT: &str = "the request to the server timed out";

/// Which instance.
#[derive(Clone, Debug, Args)]
pub struct Instance {
    /// Data directory of the instance; if omitted, the configuration file or the installed service can override the
    /// default
    #[arg(long, short, global = true, env = "CORACLE_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Configuration file of the instance (default: /etc/coracle/config.yaml)
    #[arg(long, short, global = true, env = "CORACLE_CONFIG_FILE", value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// A server said no.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    /// HTTP status code.
    pub code: u16,
    /// Its words.
    pub message: String,
}

/// The way to the server of an instance, as administrator.
#[derive(Clone)]
pub struct Client {
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    /// PEM of the CA that signs now.
    ca: String,
    data_dir: PathBuf,
    timeout: Duration,
    restart_timeout: Duration,
}

impl Client {
    /// Reads the credential.
    ///
    /// # Errors
    /// No server was ever started in the folder, or the file is not ours to read.
    pub fn open(instance: &Instance) -> anyhow::Result<Client> {
        let data_dir = instance.data_dir.clone();
        let path = admin_kubeconfig(&data_dir);
        require_access(&data_dir)?;
        if is_agent(&data_dir) {
            bail!("{} is the data directory of an agent: run this command on a server", data_dir.display());
        }
        if !path.exists() && coracle_server::settings::db(&data_dir).join("wal").exists() {
            bail!("{} holds a cluster whose server has not been started yet: start it", data_dir.display());
        }
        // The pid file shows that this is the right directory.
        if !path.exists() && pid_file(&data_dir).exists() {
            bail!(
                "the server or agent in {} has not created or joined a cluster yet; its log shows why",
                data_dir.display()
            );
        }
        let damaged = || anyhow!("{} is damaged: restart the server to regenerate it", path.display());
        // `coracle kubectl config use-context` changes this file, and must not redirect commands to another cluster.
        let (cluster, user) = first_entries(&path).map_err(|error| match error {
            KubeconfigError::Read(error) if error.is_not_found() => anyhow!(
                "no server was ever started in {}: {} is missing; specify the directory with --data-dir",
                data_dir.display(),
                path.display()
            ),
            KubeconfigError::Read(error) => error.in_file(&path).into(),
            KubeconfigError::Syntax(error) => error.in_file(&path).into(),
            _ => damaged(),
        })?;
        let decoded = |data: Option<String>| data.and_then(|text| STANDARD.decode(text).ok()).ok_or_else(damaged);
        let (url, ca) = (cluster.server, decoded(cluster.certificate_authority_data)?);
        let (chain, key) = (decoded(user.client_certificate_data)?, decoded(user.client_key_data)?);
        let address = url.strip_prefix("https://").and_then(|rest| rest.parse().ok()).ok_or_else(damaged)?;
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(&ca) {
            roots.add(root.map_err(|_| damaged())?)?;
        }
        let signing = CertificateDer::from_pem_slice(&ca).map_err(|_| damaged())?;
        let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<Vec<_>, _>>().map_err(|_| damaged())?;
        let key = PrivateKeyDer::from_pem_slice(&key).map_err(|_| damaged())?;
        let tls = ClientConfig::builder_with_provider(Arc::new(coracle_http::tls::provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        let ca = jwt::pem("CERTIFICATE", &signing);
        Ok(Client {
            address,
            tls: Arc::new(tls),
            ca,
            data_dir,
            timeout: EXCHANGE_TIMEOUT,
            restart_timeout: RESTART_TIMEOUT,
        })
    }

    /// For transfers whose requests the server bounds itself.
    #[must_use]
    pub fn without_timeout(self) -> Client {
        Client { timeout: Duration::MAX, ..self }
    }

    /// For checks of the present state, which do not wait for a server that restarts.
    #[must_use]
    pub fn without_waiting(self) -> Client {
        Client { restart_timeout: Duration::ZERO, ..self }
    }

    /// For a server behind a forwarded port, which may accept a connection and never respond.
    #[must_use]
    pub fn through(self, address: SocketAddr, timeout: Duration) -> Client {
        Client { address, timeout, ..self.without_waiting() }
    }

    /// The time by which the server checks credentials.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn time(&self) -> anyhow::Result<jiff::Timestamp> {
        self.invoke(endpoints::TIME)
    }

    /// Hash of the CA as tokens carry it.
    pub fn ca_hash(&self) -> CaHash {
        CaHash::of_pem(&self.ca)
    }

    /// One request to a route of Coracle's own. It has this client's deadline, since a user may wait for minutes.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn invoke<T: DeserializeOwned>(&self, endpoint: Endpoint<(), T>) -> anyhow::Result<T> {
        let (head, body) = endpoint.call.into_request()?.into_parts();
        let response = self.send_bytes(head.method, &head.uri.to_string(), body)?;
        serde_json::from_slice(&response).context("parse the server's response")
    }

    /// One request with a JSON body (`null`: none) and a JSON answer.
    ///
    /// # Errors
    /// The server is not running, or says no ([`Refused`]).
    pub fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        serde_json::from_slice(&self.send(method, path, body)?).context("parse the server's response")
    }

    /// As [`Client::call`], for a response of any type.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn send(&self, method: Method, path: &str, body: &impl Serialize) -> anyhow::Result<Bytes> {
        let body = serde_json::to_value(body)?;
        self.send_bytes(method, path, if body.is_null() { Bytes::new() } else { body.to_string().into() })
    }

    fn send_bytes(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(self.exchange(method, path, body))
    }

    /// Shows the JSON of each object of a collection as it arrives. `visit` must not send a request.
    ///
    /// # Errors
    /// A request or `visit` has failed.
    pub fn scan(&self, path: &str, visit: &mut dyn FnMut(&[u8]) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let own = self.clone();
        let api = client::Client::from_fn(move |request| -> Exchange {
            let own = own.clone();
            let path = request.uri().to_string();
            Box::pin(async move { own.request(Method::GET, &path, Bytes::new()).await.map_err(BoxError::from) })
        });
        let mut scan = api.scan(Target::all(path));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            while let Some(json) = tokio::time::timeout(self.timeout, scan.next_object()).await.context(TIMED_OUT)?? {
                visit(&json)?;
            }
            Ok(())
        })
    }

    async fn connect(&self) -> anyhow::Result<coracle_http::tls::ClientStream> {
        let stream = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(self.not_reached(&error.to_string())),
            Err(_) => return Err(self.not_reached("timed out")),
        };
        // The request follows the end of the handshake, and would otherwise wait 40 ms for its delayed acknowledgement.
        stream.set_nodelay(true)?;
        let name = ServerName::IpAddress(self.address.ip().into());
        let tls = coracle_http::tls::connect(self.tls.clone(), name, Box::new(stream));
        let tls = tokio::time::timeout(CONNECT_TIMEOUT, tls).await.map_err(|_| self.not_reached("timed out"))?;
        if let Some(cause) = tls.as_ref().err().and_then(coracle_http::tls::ClocksDiffer::of) {
            bail!(cause);
        }
        tls.with_context(|| format!("https://{} is not this instance's server", self.address))
    }

    /// Returns when the head of the response has arrived. Only the connection is retried, so no request is sent twice.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Response<Body>> {
        let begin = Instant::now();
        let tls = loop {
            match self.connect().await {
                Err(_) if begin.elapsed() < self.restart_timeout && restart_notice::is_recent(&self.data_dir) => {}
                connected => break connected?,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "kubernetes")
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, content_type)
            .body(body.into())?;
        let (response, connection) = http1_once(Http1Options::new(), tls, request).await?;
        Ok(response.map(|body| Body::new(body).holding(connection)))
    }

    async fn exchange(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let exchange = async {
            let response = self.request(method, path, body).await?;
            let code = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
            let body = body.map_err(|error| anyhow!("the server's response was interrupted: {error}"))?.to_bytes();
            if code.is_success() {
                return Ok(body);
            }
            let message = terminal::escape(endpoint::message(&body));
            Err(Refused { code: code.as_u16(), message }.into())
        };
        tokio::time::timeout(self.timeout, exchange).await.context(TIMED_OUT)?
    }

    fn not_reached(&self, why: &str) -> anyhow::Error {
        let dir = self.data_dir.display();
        match DataDirLock::holder(&self.data_dir) {
            None => anyhow!("no server is running in {dir}; start it first"),
            Some(pid) => anyhow!(
                "the server with pid {pid} in {dir} is unreachable at https://{}: {why}; it may be starting, or running in another network namespace",
                self.address
            ),
        }
    }
}

/// To a user who may not enter the data directory, a running server or agent looks like none at all.
///
/// # Errors
/// This user may not.
pub fn require_access(data_dir: &Path) -> anyhow::Result<()> {
    if File::open(pid_file(data_dir)).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        bail!("this user may not read the data directory {}: run the command with sudo", data_dir.display());
    }
    Ok(())
}

/// Prints one line, [escaped](terminal::escape); whoever reads no further (`| head`) is no fault.
pub fn print_line(text: impl std::fmt::Display) {
    use std::io::Write;
    let _ = writeln!(std::io::stdout(), "{}", terminal::escape(text));
}

/// Prints rows below a heading, columns aligned.
pub fn print_table<const N: usize>(heading: [&str; N], rows: &[[String; N]]) {
    let rows: Vec<[String; N]> = rows.iter().map(|row| row.each_ref().map(|cell| terminal::excerpt(cell))).collect();
    let mut widths = heading.map(str::len);
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |cells: [&str; N]| {
        let padded = cells.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        print_line(padded.collect::<Vec<_>>().join("  ").trim_end());
    };
    line(heading);
    for row in rows {
        line(std::array::from_fn(|i| row[i].as_str()));
    }
}

/// How a list is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// JSON, for scripts
    Json,
    /// Human-readable text
    Table,
}

/// Seconds as people read them, e.g. `23h59m`, `364d`.
pub fn age(seconds: i64) -> String {
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600, seconds / 60);
    match seconds {
        ..0 => "expired".to_owned(),
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{minutes}m"),
        3600..172_800 => format!("{hours}h{}m", minutes % 60),
        _ => format!("{days}d"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_short() {
        let all = [-1, 5, 300, 86_399, 31_536_000].map(age);
        assert_eq!(all, ["expired", "5s", "5m", "23h59m", "365d"]);
    }

    #[test]
    fn a_folder_without_a_server_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let text = Client::open(&Instance { data_dir: dir.path().to_owned(), config: None }).err().unwrap().to_string();
        assert!(text.contains("no server was ever started in") && text.contains("--data-dir"), "{text}");
    }

    #[test]
    fn a_machine_whose_join_was_refused_is_not_sent_to_another_folder() {
        let dir = tempfile::tempdir().unwrap();
        let pid = pid_file(dir.path());
        std::fs::create_dir_all(pid.parent().unwrap()).unwrap();
        std::fs::write(pid, "").unwrap();
        let text = Client::open(&Instance { data_dir: dir.path().to_owned(), config: None }).err().unwrap().to_string();
        assert!(text.contains("has not created or joined a cluster yet"), "{text}");
        assert!(!text.contains("--data-dir"), "{text}");
    }
}
