//! A snapshot of k3s's embedded etcd, in the format of `k3s etcd-snapshot save`: the database, followed by its SHA-256 hash.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::BoxError;
use coracle_common::grpc;
use coracle_http::Io;
use coracle_http::tls::{self, OwnCertificate, Trust};
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{DatastoreError, create_private};
use crate::switch::files;

const SNAPSHOT_URL: &str = "https://localhost/etcdserverpb.Maintenance/Snapshot";
/// For the connection, and for each message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(prost::Message)]
pub struct SnapshotResponse {
    #[prost(bytes = "vec", tag = "3")]
    pub blob: Vec<u8>,
}

/// Saves a snapshot from the first of `addresses` that listens. `keys` is the folder of k3s's certificates for etcd.
pub async fn copy(addresses: &[SocketAddr], keys: &Path, target: &Path) -> Result<(), DatastoreError> {
    let connection = timeout(RESPONSE_TIMEOUT, connect(addresses, keys)).await?.map_err(DatastoreError::Connect)?;
    download(connection, target).await
}

async fn connect(addresses: &[SocketAddr], keys: &Path) -> Result<Io, BoxError> {
    let read = |name: &str| std::fs::read(keys.join(name)).map_err(files::failed("read", &keys.join(name)));
    let own = OwnCertificate::from_pem(&read("client.crt")?, &read("client.key")?)?;
    let mut config = tls::config(Trust::Only(tls::certificates(&read("server-ca.crt")?)), Some(&own))?;
    Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
    let stream = TcpStream::connect(addresses).await?;
    let address = stream.peer_addr()?.ip();
    let stream = tls::connect(config, address.into(), Box::new(stream)).await?;
    Ok(Box::new(stream))
}

pub async fn download(connection: Io, target: &Path) -> Result<(), DatastoreError> {
    let call = grpc::stream(connection, SNAPSHOT_URL, &(), grpc::LARGE);
    let mut responses: grpc::Streaming<SnapshotResponse> = timeout(RESPONSE_TIMEOUT, call).await??;
    let mut file = create_private(target).map_err(files::failed("create", target))?;
    let mut hash = Sha256::new();
    // The last message is the hash of the others.
    let mut last: Vec<u8> = Vec::new();
    while let Some(response) = timeout(RESPONSE_TIMEOUT, responses.next()).await?? {
        file.write_all(&response.blob).map_err(files::failed("write", target))?;
        hash.update(&last);
        last = response.blob;
    }
    if hash.finalize().to_vec() == last { Ok(()) } else { Err(DatastoreError::Checksum) }
}
