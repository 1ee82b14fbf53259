//! What pods need of the API, read through to copies on disk: a container starts again, and a pod after a reboot, while no
//! server answers.
//!
//! Copies of a pod lie in its folder and go with it; what all pods of a namespace share lies in `DATA/agent/objects`.
//! Both are for root alone (0700, files 0600): tokens are among them, and on agents Secrets. A server's node keeps its
//! copies of Secrets in memory, and on disk only encrypted.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiError, ApiResult, Client, Failure, query_escape};
use coracle_host::contact::Contact;
use coracle_host::secret_file::{Seal, SecretFile};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Name of the folder of a pod's copies.
pub const FOLDER: &str = "objects";
/// The first segment of the names of private keys, which are kept like Secrets.
pub(crate) const PRIVATE_KEYS: &str = "private-keys";
/// The copy of an object that does not exist, without which a pod with an optional reference would wait for a server.
const ABSENT: &[u8] = b"null";
/// Longest name of a copy before its digest replaces the rest; NAME_MAX, less the suffixes of a temporary file.
const NAME_MAX: usize = 255 - ".json.tmp".len();
/// An object of this many bytes is fetched again only if it has changed. They take a second at 64 kbit/s.
const LARGE: usize = 8 << 10;

#[derive(Deserialize, PartialEq)]
struct Head {
    metadata: ObjectMeta,
}

impl Head {
    /// `None` for a list, and for whatever has no version.
    fn of(object: &[u8]) -> Option<Self> {
        let head: Self = coracle_apimachinery::json::from_slice(object).ok()?;
        (head.metadata.uid.is_some() && head.metadata.resource_version.is_some()).then_some(head)
    }
}

/// The API, and the copies of one owner.
#[derive(Clone)]
pub struct Reads {
    /// The API, for what is no read.
    pub api: Client,
    folder: PathBuf,
    /// Takes the copies of Secrets in place of `folder`.
    secrets_folder: Option<PathBuf>,
    /// Encrypts a second copy of each Secret in `folder`.
    seal: Option<Arc<dyn Seal>>,
    contact: Contact,
}

impl Reads {
    /// Copies are kept in `folder`, which is made when needed.
    #[must_use]
    pub fn new(api: Client, folder: PathBuf) -> Self {
        Self { api, folder, secrets_folder: None, seal: None, contact: Contact::default() }
    }

    /// Keeps the copies of Secrets in another folder, if there is one.
    #[must_use]
    pub fn with_secrets_in(self, secrets_folder: Option<PathBuf>) -> Self {
        Self { secrets_folder, ..self }
    }

    /// With the keys of the node's server, if it has one, and its contact with the API.
    #[must_use]
    pub fn on_node(self, seal: Option<Arc<dyn Seal>>, contact: Contact) -> Self {
        Self { seal, contact, ..self }
    }

    /// [`Reads::get`] of a Secret; its name may be any text.
    ///
    /// # Errors
    /// Those of [`Reads::get`].
    pub async fn secret(&self, namespace: &str, name: &str) -> ApiResult<Secret> {
        self.get(&SECRETS.object(namespace, name)).await
    }

    /// The same for a ConfigMap.
    ///
    /// # Errors
    /// Those of [`Reads::get`].
    pub async fn config_map(&self, namespace: &str, name: &str) -> ApiResult<ConfigMap> {
        self.get(&CONFIG_MAPS.object(namespace, name)).await
    }

    /// The files of a name, in the order in which they are read.
    fn copies(&self, name: &str) -> Vec<SecretFile> {
        let file = file_name(name);
        let folder = self.secrets_folder.as_ref().filter(|_| is_secret(&file)).unwrap_or(&self.folder);
        let mut copies = vec![SecretFile { path: folder.join(&file), seal: None }];
        if is_secret(&file) && self.seal.is_some() {
            copies.push(SecretFile {
                path: self.folder.join(file_name(&format!("sealed{name}"))),
                seal: self.seal.clone(),
            });
        }
        copies
    }

    /// Ends the wait for a request whose result is kept under `name`, if the node is alone and has that copy.
    pub async fn overdue(&self, name: &str) -> ApiError {
        self.contact.overdue().await;
        if self.recall_bytes(name).await.is_none() {
            return std::future::pending().await;
        }
        ApiError::Transport("no server is available".into())
    }

    /// Whether a copy may replace the response. A server that rejoins its cluster authorizes by an empty store, and so forbids
    /// its node to read what its pods need.
    pub fn is_outage(&self, error: &ApiError) -> bool {
        error.is_no_answer() || error.code() == Some(403) && self.contact.is_alone()
    }

    async fn fetch(&self, path: &str) -> ApiResult<Bytes> {
        tokio::select! {
            response = self.fetch_unless_unchanged(path) => response,
            error = self.overdue(path) => Err(error),
        }
    }

    /// A pod reads all its objects again after its start, after a reconnection, and when one of them or a token changes.
    async fn fetch_unless_unchanged(&self, path: &str) -> ApiResult<Bytes> {
        if let Some(copy) = self.recall_bytes(path).await
            && copy.len() >= LARGE
            && let Some(known) = Head::of(&copy)
            && Head::of(&self.api.get_metadata(path).await?) == Some(known)
        {
            return Ok(copy.into());
        }
        self.api.get_bytes(path).await
    }

    /// GET of an object; its copy while no server answers.
    ///
    /// # Errors
    /// What the API says, or what kept it from answering when there is no copy.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> ApiResult<T> {
        self.get_keeping(path, |_, response| Ok(response)).await
    }

    /// [`Reads::get`] whose copy holds only the fields of `T`, so that the version of a list does not rewrite it every time.
    pub(crate) async fn get_part<T: DeserializeOwned + Serialize>(&self, path: &str) -> ApiResult<T> {
        self.get_keeping(path, |part: &T, _| serde_json::to_vec(part).map(Bytes::from)).await
    }

    async fn get_keeping<T: DeserializeOwned>(
        &self,
        path: &str,
        copy: fn(&T, Bytes) -> serde_json::Result<Bytes>,
    ) -> ApiResult<T> {
        match Box::pin(self.fetch(path)).await {
            Ok(bytes) => {
                let object = coracle_apimachinery::json::from_slice(&bytes).map_err(ApiError::Json)?;
                let bytes = copy(&object, bytes).map_err(ApiError::Json)?;
                self.keep_bytes(path, bytes).await;
                Ok(object)
            }
            Err(error) if self.is_outage(&error) => match self.recall::<Option<T>>(path).await {
                Some(Some(object)) => Ok(object),
                Some(None) => {
                    Err(ApiError::Status(Box::new(Failure::parse(404, format!("{path} not found").as_bytes()))))
                }
                None => Err(error),
            },
            Err(error) if error.is_not_found() => {
                self.keep_bytes(path, ABSENT.into()).await;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Keeps something under a name. Returns whether it was written.
    pub async fn keep<T: Serialize>(&self, name: &str, value: &T) -> bool {
        match serde_json::to_vec(value) {
            Ok(bytes) => self.keep_bytes(name, bytes.into()).await,
            Err(error) => {
                tracing::warn!(%error, name, "failed to encode an object for the offline cache");
                false
            }
        }
    }

    async fn keep_bytes(&self, name: &str, bytes: Bytes) -> bool {
        let copies = self.copies(name);
        let written =
            coracle_tasks::spawn_blocking(move || copies.iter().try_for_each(|copy| copy.write(&bytes))).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        written.inspect_err(|error| tracing::warn!(%error, name, "failed to write the offline cache")).is_ok()
    }

    async fn recall_bytes(&self, name: &str) -> Option<Vec<u8>> {
        let copies = self.copies(name);
        coracle_tasks::spawn_blocking(move || copies.iter().find_map(SecretFile::read)).await.ok()?
    }

    /// What was kept under a name.
    pub async fn recall<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let bytes = self.recall_bytes(name).await?;
        tracing::debug!(name, "using the cached copy");
        coracle_apimachinery::json::from_slice(&bytes)
            .inspect_err(|error| tracing::warn!(%error, name, "corrupt cached copy"))
            .ok()
    }
}

/// The copy of an object other than a Secret in the folder of a pod. This blocks.
pub(crate) fn copy_of_pod<T: DeserializeOwned>(pod_dir: &Path, name: &str) -> Option<T> {
    coracle_apimachinery::json::from_slice(&fs::read(pod_dir.join(FOLDER).join(file_name(name))).ok()?).ok()
}

/// A path of the API, or another name, as the name of one file.
fn file_name(name: &str) -> String {
    let mut escaped = query_escape(name.trim_start_matches('/'));
    if escaped.len() > NAME_MAX {
        let digest = hex::encode(Sha256::digest(name));
        escaped.truncate(NAME_MAX - digest.len());
        escaped.push_str(&digest);
    }
    format!("{escaped}.json")
}

fn is_secret(file: &str) -> bool {
    file.starts_with(PRIVATE_KEYS)
        || file.strip_prefix("api%2Fv1%2Fnamespaces%2F").is_some_and(|rest| rest.split("%2F").nth(1) == Some("secrets"))
}

/// Moves the copies of Secrets that the pods in `pods_dir` have on disk to their folders in `memory_dir`.
pub fn move_secrets(pods_dir: &Path, memory_dir: &Path) {
    for pod in fs::read_dir(pods_dir).into_iter().flatten().flatten() {
        let target = memory_dir.join(pod.file_name()).join(FOLDER);
        for copy in fs::read_dir(pod.path().join(FOLDER)).into_iter().flatten().flatten() {
            let (path, file) = (copy.path(), copy.file_name().to_string_lossy().into_owned());
            if is_secret(&file)
                && let Err(error) = move_copy(&path, &target, &file)
            {
                tracing::warn!(%error, path = %path.display(), "failed to remove the copy of a Secret from the disk");
            }
        }
    }
}

fn move_copy(path: &Path, target: &Path, file: &str) -> io::Result<()> {
    let bytes = fs::read(path)?;
    // A move that was interrupted has left zeros behind.
    if bytes.first().is_some_and(|byte| *byte != 0) {
        SecretFile { path: target.join(file), seal: None }.write(&bytes)?;
    }
    // File systems that write in place then keep nothing of it in their free blocks.
    let old = fs::File::options().write(true).open(path)?;
    old.write_all_at(&vec![0; bytes.len()], 0)?;
    old.sync_data()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::body::Body;
    use serde_json::{Value, json};
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU16, Ordering};

    /// An API that answers with this code.
    fn api(code: &Arc<AtomicU16>) -> Client {
        let code = code.clone();
        let service = tower::service_fn(move |_: http::Request<Body>| {
            let code = code.load(Ordering::SeqCst);
            async move {
                if code == 0 {
                    return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
                }
                let body = Body::full(r#"{"data":{"a":"1"}}"#);
                Ok(http::Response::builder().status(code).body(body).unwrap())
            }
        });
        Client::new(service)
    }

    #[tokio::test]
    async fn copies_stand_in_while_no_server_answers_and_only_then() {
        let dir = tempfile::tempdir().unwrap();
        let code = Arc::new(AtomicU16::new(0));
        let reads = Reads::new(api(&code), dir.path().join("objects"));
        let path = "/api/v1/namespaces/d/secrets/s";
        assert!(reads.get::<Value>(path).await.is_err());
        code.store(200, Ordering::SeqCst);
        reads.get::<Value>(path).await.unwrap();
        for away in [0, 500, 503, 504] {
            code.store(away, Ordering::SeqCst);
            assert_eq!(reads.get::<Value>(path).await.unwrap(), json!({"data": {"a": "1"}}), "{away}");
        }
        code.store(403, Ordering::SeqCst);
        reads.contact.set_alone(true);
        assert_eq!(reads.get::<Value>(path).await.unwrap(), json!({"data": {"a": "1"}}));
        reads.contact.set_alone(false);
        for answer in [403, 404] {
            code.store(answer, Ordering::SeqCst);
            assert_eq!(reads.get::<Value>(path).await.unwrap_err().code(), Some(answer));
        }
        code.store(0, Ordering::SeqCst);
        assert!(reads.get::<Value>(path).await.unwrap_err().is_not_found(), "the absence is cached too");
        let file = dir.path().join("objects/api%2Fv1%2Fnamespaces%2Fd%2Fsecrets%2Fs.json");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&file), mode(&dir.path().join("objects"))), (0o600, 0o700));
    }

    #[tokio::test]
    async fn copies_of_secrets_move_off_the_disk_and_still_stand_in() {
        let dir = tempfile::tempdir().unwrap();
        let (pods, memory) = (dir.path().join("pods"), dir.path().join("memory"));
        let code = Arc::new(AtomicU16::new(200));
        let on_disk = Reads::new(api(&code), pods.join("u").join(FOLDER));
        let reads = on_disk.clone().with_secrets_in(Some(memory.join("u").join(FOLDER)));
        let (old, new) = (SECRETS.object("d", "old"), SECRETS.object("d", &"n".repeat(253)));
        let map = CONFIG_MAPS.object("secrets", "secrets");
        on_disk.get::<Value>(&old).await.unwrap();
        on_disk.get::<Value>(&map).await.unwrap();
        move_secrets(&pods, &memory);
        reads.get::<Value>(&new).await.unwrap();
        let key = format!("/{PRIVATE_KEYS}/v/0");
        reads.keep(&key, &"key").await;
        code.store(0, Ordering::SeqCst);
        for (path, is_on_disk) in [(old, false), (new, false), (key, false), (map, true)] {
            assert!(reads.get::<Value>(&path).await.is_ok(), "{path}");
            assert_eq!(on_disk.get::<Value>(&path).await.is_ok(), is_on_disk, "{path}");
        }
    }

    #[tokio::test]
    async fn a_large_object_is_fetched_again_only_if_it_has_changed() {
        let head = |version: &str| json!({"metadata": {"uid": "u", "resourceVersion": version}});
        let whole = |version: &str| json!({"metadata": head(version)["metadata"], "data": version.repeat(LARGE)});
        let mut answers = [whole("1"), head("1"), head("2"), whole("2")].map(|it| (200, it.to_string())).to_vec();
        answers.extend([503, 403, 404].map(|code| (code, "{}".to_owned())));
        let (api, requests) = coracle_apimachinery::client::testing::scripted(answers);
        let dir = tempfile::tempdir().unwrap();
        let reads = Reads::new(api, dir.path().to_owned());
        let path = SECRETS.object("d", "s");
        for (version, sent) in [("1", 1), ("1", 2), ("2", 4), ("2", 5)] {
            assert_eq!(reads.get::<Value>(&path).await.unwrap(), whole(version));
            assert_eq!(requests.lock().len(), sent);
        }
        for refusal in [403, 404] {
            assert_eq!(reads.get::<Value>(&path).await.unwrap_err().code(), Some(refusal));
        }
    }

    #[tokio::test]
    async fn a_name_in_a_pod_is_one_segment_of_the_path() {
        let service = tower::service_fn(|request: http::Request<Body>| async move {
            let body = json!({"metadata": {"name": request.uri().to_string()}}).to_string();
            Ok::<_, io::Error>(http::Response::new(Body::full(body)))
        });
        let dir = tempfile::tempdir().unwrap();
        let reads = Reads::new(Client::new(service), dir.path().to_owned());
        let requested = reads.secret("d", "../a?watch=1#").await.unwrap().metadata.name.unwrap();
        assert!(requested.ends_with("/namespaces/d/secrets/..%252Fa%3Fwatch%3D1%23"), "{requested}");
    }
}
