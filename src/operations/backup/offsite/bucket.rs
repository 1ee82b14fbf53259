//! One folder of a bucket. Transfers hold one part in memory at a time, and each request is retried.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use coracle_common::dns::resolve::Resolver;
use coracle_common::partial_file::PartialFile;
use coracle_http::connect::Connector;
use coracle_http::pool::{HttpClient, PoolOptions};
use jiff::Timestamp;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path as ObjectPath;
use object_store::{BackoffConfig, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig};

use super::credentials::Credentials;
use super::http::Transport;
use super::signer::Signer;
use super::storage::{Denied, Object, Storage};
use super::target::Target;

/// The smallest part that S3 accepts.
pub(super) const PART: u64 = 5 << 20;
/// S3 accepts 10,000 parts.
const MAX_SIZE: u64 = 10_000 * PART;
/// Pages of up to 1,000 objects that a listing reads.
const MAX_PAGES: usize = 250;
const MAX_RETRIES: usize = 4;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// The connection to a [`Target`].
pub(super) struct Bucket {
    store: AmazonS3,
    signer: Arc<Signer>,
    target: Target,
}

impl Bucket {
    pub(super) fn open(target: Target, resolv_conf: &Path) -> anyhow::Result<Bucket> {
        let backoff = BackoffConfig { init_backoff: RETRY_DELAY.0, max_backoff: RETRY_DELAY.1, base: 2.0 };
        let retry = RetryConfig { backoff, max_retries: MAX_RETRIES, retry_timeout: target.timeout.saturating_mul(2) };
        let mut builder = AmazonS3Builder::new()
            .with_endpoint(&target.endpoint)
            .with_virtual_hosted_style_request(target.is_virtual_hosted)
            .with_bucket_name(&target.bucket)
            .with_region(&target.region)
            // Google's S3 API has no bulk deletion.
            .with_disable_bulk_delete(true)
            .with_retry(retry);
        let mut proxies = target.proxies.clone();
        match &target.credentials {
            Credentials::Static { access_key, secret_key, session_token } => {
                builder = builder.with_access_key_id(access_key).with_secret_access_key(secret_key);
                if let Some(token) = session_token {
                    builder = builder.with_token(token);
                }
            }
            Credentials::InstanceRole(url) => {
                // A proxy would fetch the role of its own machine.
                proxies.except(url.host_str().unwrap_or_default());
                builder = builder.with_metadata_endpoint(url.as_str().trim_end_matches('/'));
            }
        }
        let tls = coracle_http::tls::config(target.trust.clone(), None)?;
        let connector = Connector::new(Arc::new(Resolver::new(resolv_conf.to_owned())), Arc::new(proxies), tls);
        let client = HttpClient::new(connector, PoolOptions::default());
        let unsigned = Transport { client, timeout: target.timeout, signer: None };
        // `object_store` offers its provider of an instance's credentials only as part of a store.
        let credentials = builder.clone().with_http_connector(unsigned.clone()).build()?.credentials().clone();
        let signer = Arc::new(Signer::new(&target, credentials));
        let transport = Transport { signer: Some(signer.clone()), ..unsigned };
        Ok(Bucket { store: builder.with_skip_signature(true).with_http_connector(transport).build()?, signer, target })
    }

    fn path(&self, name: &str) -> anyhow::Result<ObjectPath> {
        Ok(ObjectPath::parse(format!("{}{name}", self.target.folder))?)
    }

    /// Each layer of `object_store`'s errors repeats the text of its cause, so only the innermost is kept.
    fn failed(&self, action: &str, name: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
        let cause = error.into().root_cause().to_string();
        let text = format!("{action} {} at {}: {cause}", self.url(name), self.target.endpoint);
        // `object_store` does not expose the status of a failed listing.
        if cause.contains("403 Forbidden: AccessDenied") { Denied(text).into() } else { anyhow!(text) }
    }
}

#[async_trait::async_trait]
impl Storage for Bucket {
    fn url(&self, name: &str) -> String {
        format!("s3://{}/{}{name}", self.target.bucket, self.target.folder)
    }

    fn service_time(&self, local: Timestamp) -> Timestamp {
        self.signer.service_time(local)
    }

    fn retention(&self) -> Option<usize> {
        self.target.retention
    }

    /// The storage verifies the SHA-256 of each request. Only the permission to write is needed.
    async fn upload(&self, name: &str, content: Box<dyn Read + Send>) -> anyhow::Result<u64> {
        let (path, (content, first)) = (self.path(name)?, next_part(content).await?);
        let size = first.len() as u64;
        if size < PART {
            self.store.put(&path, first.into()).await.map_err(|error| self.failed("upload", name, error))?;
            return Ok(size);
        }
        let mut upload = self.store.put_multipart(&path).await.map_err(|error| self.failed("upload", name, error))?;
        let uploaded = upload_parts(upload.as_mut(), content, first).await;
        if uploaded.is_err()
            && let Err(error) = upload.abort().await
        {
            tracing::warn!(error = %self.failed("abort", name, error), "an incomplete upload remains in the bucket");
        }
        uploaded.map_err(|error| self.failed("upload", name, error))
    }

    async fn read(&self, name: &str) -> anyhow::Result<Option<bytes::Bytes>> {
        let read = match self.store.get(&self.path(name)?).await {
            Ok(response) => response.bytes().await.map(Some),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        read.map_err(|error| self.failed("download", name, error))
    }

    /// Writes an object to a new file, if the disk has room for it twice: it is decrypted and restored next to that file.
    async fn download(&self, name: &str, to: &Path) -> anyhow::Result<()> {
        let path = self.path(name)?;
        let written = || format!("write {}", to.display());
        let mut file = PartialFile::create_async(to, None).await.with_context(written)?;
        let (mut size, mut grant) = (PART, None);
        while file.length() < size {
            let offset = file.length();
            let options = GetOptions { range: Some((offset..offset + PART).into()), ..GetOptions::default() };
            let failed = |error| self.failed("download", name, error);
            let response = self.store.get_opts(&path, options).await.map_err(failed)?;
            size = response.meta.size;
            if grant.is_none() {
                grant = Some(coracle_common::room::grant(to, size.saturating_mul(2)).await.with_context(written)?);
            }
            let bytes = response.bytes().await.map_err(failed)?;
            ensure!(!bytes.is_empty(), "{} is truncated", self.url(name));
            file = file.append_async(bytes).await.with_context(written)?;
        }
        file.close_async().await.with_context(written)
    }

    async fn objects(&self, prefix: &str) -> anyhow::Result<Vec<Object>> {
        let (prefix, mut objects, mut page_token) = (format!("{}{prefix}", self.target.folder), Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.store.list_paginated(Some(prefix.as_str()).filter(|text| !text.is_empty()), options).await;
            let page = page.map_err(|error| self.failed("list", "", error))?;
            objects.extend(page.result.objects.iter().filter_map(|object| {
                let name = object.location.as_ref().strip_prefix(self.target.folder.as_str())?;
                let stored = Timestamp::from_second(object.last_modified.timestamp()).ok()?;
                Some(Object { name: name.to_owned(), size: object.size, stored })
            }));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(objects);
            }
        }
        bail!("{} has more than {MAX_PAGES} pages of objects; set snapshot-s3-folder to a new folder", self.url(""))
    }

    /// Requests the shortest listing of the folder, which tests the endpoint, the bucket and the credentials.
    async fn check_access(&self) -> anyhow::Result<()> {
        let options = PaginatedListOptions { delimiter: Some("/".into()), max_keys: Some(1), ..Default::default() };
        let folder = Some(self.target.folder.as_str()).filter(|text| !text.is_empty());
        self.store.list_paginated(folder, options).await.map(drop).map_err(|error| self.failed("list", "", error))
    }

    async fn folders(&self) -> Vec<String> {
        let options = PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
        let folder = Some(self.target.folder.as_str()).filter(|text| !text.is_empty());
        let Ok(page) = self.store.list_paginated(folder, options).await else { return Vec::new() };
        page.result.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect()
    }

    async fn delete(&self, name: &str) -> anyhow::Result<()> {
        match self.store.delete(&self.path(name)?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("delete", name, error)),
        }
    }
}

async fn upload_parts(
    upload: &mut dyn MultipartUpload,
    mut content: Box<dyn Read + Send>,
    mut part: Vec<u8>,
) -> anyhow::Result<u64> {
    let mut size = 0;
    while !part.is_empty() {
        size += part.len() as u64;
        ensure!(size <= MAX_SIZE, "the snapshot exceeds the limit of {} GiB", MAX_SIZE >> 30);
        upload.put_part(part.into()).await?;
        (content, part) = next_part(content).await?;
    }
    upload.complete().await?;
    Ok(size)
}

async fn next_part(mut content: Box<dyn Read + Send>) -> anyhow::Result<(Box<dyn Read + Send>, Vec<u8>)> {
    let read = coracle_tasks::spawn_blocking(move || {
        let mut part = Vec::with_capacity(usize::try_from(PART).unwrap_or_default());
        let read = content.by_ref().take(PART).read_to_end(&mut part);
        read.map(|_| (content, part))
    });
    read.await?.context("read the snapshot")
}
