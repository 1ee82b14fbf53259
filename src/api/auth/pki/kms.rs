//! Envelope encryption of the cluster key by a KMS v2 plug-in (KEP-3299, `k8s.io/kms/apis/v2`).
//!
//! The plug-in wraps a random key, which encrypts the file. The file names the plug-in's socket, so every command that reads it
//! can open it without a flag. Calls block.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::names::uuid;
use coracle_common::grpc;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::PkiError;
use super::seal::{SealingKey, random_key};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Authenticated with the contents of the file.
const PURPOSE: &[u8] = b"cluster.key";

/// The health of the plug-in and its current key.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusResponse {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

/// A wrapped key. The annotations are a map whose entries stay encoded.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(bytes = "vec", repeated, tag = "3")]
    annotations: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(bytes = "vec", repeated, tag = "4")]
    annotations: Vec<Vec<u8>>,
}

/// An unwrapped key.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

/// A key that a plug-in has wrapped, and what the plug-in needs to unwrap it. Bytes are hexadecimal.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WrappedKey {
    /// Where the plug-in listens.
    pub socket: PathBuf,
    /// The plug-in's name for the key that it used.
    pub key_id: String,
    ciphertext: String,
    /// Entries of a protobuf map, sent back as they came.
    annotations: Vec<String>,
}

impl WrappedKey {
    /// Reads an `EncryptResponse`.
    pub fn read(socket: &Path, response: EncryptResponse) -> WrappedKey {
        WrappedKey {
            socket: socket.to_owned(),
            ciphertext: hex::encode(response.ciphertext),
            key_id: response.key_id,
            annotations: response.annotations.iter().map(hex::encode).collect(),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct File {
    kms: WrappedKey,
    sealed: String,
}

/// Encrypts the file without further calls of the plug-in.
pub struct Envelope {
    pub(super) wrapped: WrappedKey,
    key: SealingKey,
}

impl Envelope {
    /// Generates a key and has the plug-in wrap it.
    ///
    /// # Errors
    /// The plug-in fails, or does not give the same key back: then nothing may depend on it.
    pub fn generate(socket: &Path) -> Result<Envelope, PkiError> {
        let key = random_key()?;
        let request = EncryptRequest { plaintext: hex::decode(&key).map_err(|_| PkiError::BadKey)?, uid: uuid() };
        let response = call(socket, "Encrypt", &request)?;
        let envelope = Envelope::unwrap_key(WrappedKey::read(socket, response))?;
        if envelope.key.text == key {
            Ok(envelope)
        } else {
            Err(failed(socket, "Decrypt did not return the data given to Encrypt"))
        }
    }

    /// Any local user can bind a free abstract socket, so its listener must open the current file before it gets the next key.
    ///
    /// # Errors
    /// It cannot.
    pub fn check_listener(socket: &Path, file: &Path) -> Result<(), PkiError> {
        abstract_name(socket).map_or(Ok(()), |_| super::ClusterKey::load(file).map(drop))
    }

    fn unwrap_key(wrapped: WrappedKey) -> Result<Envelope, PkiError> {
        let bytes = |text: &str| hex::decode(text).map_err(|_| PkiError::BadKey);
        let request = DecryptRequest {
            ciphertext: bytes(&wrapped.ciphertext)?,
            uid: uuid(),
            key_id: wrapped.key_id.clone(),
            annotations: wrapped.annotations.iter().map(|entry| bytes(entry)).collect::<Result<_, _>>()?,
        };
        let response = call(&wrapped.socket, "Decrypt", &request)?;
        Envelope::read(wrapped, &response)
    }

    /// Reads the `DecryptResponse` for a wrapped key.
    ///
    /// # Errors
    /// It holds no key.
    pub fn read(wrapped: WrappedKey, response: &DecryptResponse) -> Result<Envelope, PkiError> {
        let key = SealingKey::parse(&hex::encode(&response.plaintext));
        Ok(Envelope {
            key: key.ok_or_else(|| failed(&wrapped.socket, "Decrypt did not return a 32-byte key"))?,
            wrapped,
        })
    }

    /// The envelope of a file and its plain text. A file without an envelope is its own plain text.
    pub(super) fn open(text: &str) -> Result<(Option<Envelope>, String), PkiError> {
        let Ok(file) = serde_json::from_str::<File>(text) else { return Ok((None, text.to_owned())) };
        let envelope = Envelope::unwrap_key(file.kms)?;
        let plain = hex::decode(&file.sealed).ok().and_then(|sealed| envelope.key.open(PURPOSE, 0, sealed));
        Ok((Some(envelope), plain.and_then(|plain| String::from_utf8(plain).ok()).ok_or(PkiError::BadKey)?))
    }

    /// The file for a plain text.
    pub(super) fn seal(&self, plain: &str) -> Result<String, PkiError> {
        let sealed = self.key.seal(PURPOSE, &[], plain.as_bytes().to_vec())?;
        let file = File { kms: self.wrapped.clone(), sealed: hex::encode(sealed) };
        serde_json::to_string_pretty(&file).map_err(PkiError::BadRecord)
    }
}

/// The id of the key with which the plug-in encrypts now.
///
/// # Errors
/// It is unreachable, unhealthy or of another version.
pub fn current_key_id(socket: &Path) -> Result<String, PkiError> {
    read_status(socket, &call(socket, "Status", &())?)
}

/// Reads a `StatusResponse`.
///
/// # Errors
/// See [`current_key_id`].
pub fn read_status(socket: &Path, status: &StatusResponse) -> Result<String, PkiError> {
    match (&*status.version, &*status.healthz, &status.key_id) {
        ("v2" | "v2beta1", "ok", id) if !id.is_empty() => Ok(id.clone()),
        (version, health, id) => Err(failed(
            socket,
            format!("its status has version {version:?}, health {health:?}, key {id:?}; expected v2, ok and a key"),
        )),
    }
}

/// `/@NAME` is upstream's notation for an abstract socket.
fn abstract_name(socket: &Path) -> Option<&str> {
    socket.to_str()?.strip_prefix("/@")
}

fn failed(socket: &Path, why: impl Into<String>) -> PkiError {
    PkiError::Kms { socket: socket.to_owned(), why: why.into().replace('\0', "@") }
}

/// Runs on a thread and runtime of its own: callers are inside and outside of tokio.
fn call<R: Message + Default>(socket: &Path, method: &str, request: &impl Message) -> Result<R, PkiError> {
    let address = abstract_name(socket).map_or_else(|| socket.to_owned(), |name| format!("\0{name}").into());
    let exchange = grpc::call_unix(&address, "v2.KeyManagementService", method, request, CALL_TIMEOUT, grpc::SMALL);
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        anyhow::Ok(runtime.block_on(exchange)?)
    };
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    result
        .map_err(|_| failed(socket, "the call panicked"))?
        .map_err(|error| failed(socket, format!("{method}: {error}")))
}
