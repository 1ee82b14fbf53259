//! Collections as of one revision, read from the store as somebody takes the objects: who does not go on reading holds a
//! stretch of them, not all.

use super::node_index;
use super::read::{fresh, selected};
use crate::definitions::conversion;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::routing::options::{ListOptions, VersionMatch};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use coracle_store::{KeyValue, RangeRequest, RangeResponse, Store, StoreError, key_after, prefix_end};
use coracle_tasks::budget;
use coracle_webhook::Dialer;
use std::pin::pin;
use std::sync::Arc;

/// What is read from the store at once, in bytes of values.
pub const STRETCH: usize = 32 * 1024;
/// Stretches that are searched in one go.
const SEARCH: usize = 8;
/// Objects of a limited list that are kept from the search for its end, in bytes of values; others are read again.
const KEPT: usize = 4 * STRETCH;

const CONTINUE_EXPIRED: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";
const LIST_EXPIRED: &str = "The resourceVersion for the provided list is too old.";

/// A continue token: where the next page starts and at which revision.
#[derive(serde::Serialize, serde::Deserialize)]
struct Token {
    v: String,
    rv: i64,
    start: String,
    /// How many objects follow, so that not each page counts them again. Ours; upstream's tokens have no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<u64>,
}

/// Where a list goes on.
#[derive(Debug, PartialEq, Eq)]
struct Next {
    key: Bytes,
    /// None for a token that gave up consistency.
    revision: Option<u64>,
    left: Option<u64>,
}

fn encode_token(prefix: &[u8], after: &[u8], revision: i64, left: Option<u64>) -> String {
    let start = String::from_utf8_lossy(after.strip_prefix(prefix).unwrap_or(after)).into_owned() + "\0";
    let token = Token { v: "meta.k8s.io/v1".to_owned(), rv: revision, start, left };
    URL_SAFE_NO_PAD.encode(serde_json::to_string(&token).unwrap_or_default())
}

fn decode_token(prefix: &[u8], token: &str) -> Result<Next, Status> {
    let invalid =
        |why: String| Status::bad_request(format!("invalid continue token: continue key is not valid: {why}"));
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|e| invalid(e.to_string()))?;
    let token: Token =
        serde_json::from_slice(&bytes).map_err(|e| invalid(coracle_schema::syntax::describe(&bytes, &e)))?;
    if token.v != "meta.k8s.io/v1" {
        return Err(invalid(format!("server does not recognize this encoded version {}", token.v)));
    }
    if token.rv == 0 {
        return Err(invalid("incorrect encoded start resourceVersion (version meta.k8s.io/v1)".to_owned()));
    }
    if token.start.is_empty() {
        return Err(invalid("encoded start key empty (version meta.k8s.io/v1)".to_owned()));
    }
    // The store's keys hold no zero byte: the first key after `k` is not below `k` followed by 1.
    let start = token.start.trim_start_matches('/');
    let start = start.strip_suffix('\0').map_or_else(|| start.to_owned(), |s| format!("{s}\u{1}"));
    if start.contains('\0') || start.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid(token.start));
    }
    let mut key = BytesMut::from(prefix);
    key.extend_from_slice(start.as_bytes());
    let revision = u64::try_from(token.rv).ok();
    Ok(Next { key: key.freeze(), revision, left: token.left.filter(|_| revision.is_some()) })
}

/// Why a collection cannot be read on.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The webhook that makes the version of the request does not.
    #[error(transparent)]
    Conversion(Status),
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Status {
        match error {
            ReadError::Store(error) => Status::internal(error),
            ReadError::Conversion(status) => status,
        }
    }
}

/// What a webhook makes of stored objects before selectors read them: fields and labels are those of the request's version.
#[derive(Clone)]
struct VersionConverter {
    dialer: Dialer,
    resource: Arc<Resource>,
    version: String,
}

/// The selected objects of a range of keys as of one revision, in order.
#[derive(Clone)]
pub struct Cursor {
    store: Store,
    options: ListOptions,
    opener: Option<VersionConverter>,
    start: Bytes,
    end: Bytes,
    revision: Option<u64>,
    /// By an index no other keys than these, which are sorted, can be selected.
    candidates: Option<Arc<[Bytes]>>,
    /// What was read before and has not been taken yet.
    read: Vec<KeyValue>,
    done: bool,
    /// The request retains no stretch, so each has the whole budget.
    is_streamed: bool,
}

impl Cursor {
    fn new(call: &Call<'_>, options: &ListOptions, start: Bytes, end: Bytes, revision: Option<u64>) -> Cursor {
        let store = call.server.backend().store().clone();
        Cursor {
            store,
            options: options.clone(),
            opener: None,
            start,
            end,
            revision,
            candidates: None,
            read: Vec::new(),
            done: false,
            is_streamed: matches!(call.info.verb, "list" | "watch"),
        }
    }

    /// Has selectors read what clients of this version see.
    fn in_version(mut self, call: &Call<'_>, resource: &Arc<Resource>, version: &str) -> Cursor {
        if self.options.selects() && resource.needs_webhook() {
            let (dialer, resource) = (call.dialer().clone(), resource.clone());
            self.opener = Some(VersionConverter { dialer, resource, version: version.to_owned() });
        }
        self
    }

    /// Reads only what an index names, if there is one for the selector. Indexes know the newest revision alone.
    async fn indexed(mut self, call: &Call<'_>, resource: &Resource) -> Result<Cursor, Status> {
        if let Some(node) = node_index::selected_node(resource, &self.options).filter(|_| self.revision.is_none()) {
            let (keys, revision) = node_index::pods_on(call, node).await?;
            (self.candidates, self.revision) = (Some(keys), Some(revision));
        }
        Ok(self)
    }

    /// Whether the store has been read to the end.
    pub fn is_read(&self) -> bool {
        self.done
    }

    /// The next objects, perhaps none of stretches from which nothing is selected; `None` at the end. Others have their turn after
    /// some reads, each of which takes microseconds, and a search leaves the async workers.
    ///
    /// # Errors
    /// The store's, whose revision may have been compacted meanwhile, or those of a conversion.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, ReadError> {
        if !self.read.is_empty() {
            return Ok(Some(std::mem::take(&mut self.read)));
        }
        if self.done {
            return Ok(None);
        }
        // Who waits for a webhook takes nobody's turn.
        if self.options.selects() && self.opener.is_none() {
            heavy::run(SEARCH * STRETCH, pin!(self.search(SEARCH))).await.map(Some)
        } else {
            tokio::task::coop::consume_budget().await;
            self.search(1).await.map(Some)
        }
    }

    /// What is selected from the next stretches, of the first that has anything.
    async fn search(&mut self, stretches: usize) -> Result<Vec<KeyValue>, ReadError> {
        let mut kvs = Vec::new();
        for _ in 0..stretches {
            kvs = self.stretch(0, false)?.kvs;
            self.open(&mut kvs).await?;
            kvs.retain(|kv| self.selects(kv));
            if self.done || !kvs.is_empty() {
                break;
            }
        }
        Ok(kvs)
    }

    /// Reads on, whatever is selected; at most `limit` objects unless that is 0.
    fn stretch(&mut self, limit: usize, count: bool) -> Result<RangeResponse, StoreError> {
        let (start, end) = (self.start.clone(), self.end.clone());
        let request =
            RangeRequest { start, end, revision: self.revision, limit, bytes: STRETCH, count, keys_only: false };
        let response = match &self.candidates {
            Some(keys) => read_keys(&self.store, keys, &request)?,
            None => self.store.range(&request)?,
        };
        if self.is_streamed {
            // After the read, which fills the cache of the store and may count all keys.
            budget::renew();
        }
        self.revision = Some(response.revision);
        self.done = !response.more;
        if let Some(last) = response.kvs.last() {
            self.start = key_after(&last.key);
        }
        Ok(response)
    }

    async fn open(&self, kvs: &mut [KeyValue]) -> Result<(), ReadError> {
        let Some(VersionConverter { dialer, resource, version }) = &self.opener else { return Ok(()) };
        let values = kvs.iter_mut().map(|kv| &mut kv.value);
        conversion::open(dialer, resource, version, values).await.map_err(ReadError::Conversion)
    }

    fn selects(&self, kv: &KeyValue) -> bool {
        !self.options.selects() || selected(&self.options, &kv.value)
    }
}

/// The next stretch of those `keys` that lie in the range.
fn read_keys(store: &Store, keys: &[Bytes], range: &RangeRequest) -> Result<RangeResponse, StoreError> {
    let keys = &keys[keys.partition_point(|key| *key < range.start)..];
    let mut keys = keys.iter().take_while(|key| **key < range.end);
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    while bytes < range.bytes
        && let Some(key) = keys.next()
    {
        for kv in store.range(&RangeRequest { start: key.clone(), end: key_after(key), ..*range })?.kvs {
            bytes += kv.value.len();
            kvs.push(kv);
        }
    }
    Ok(RangeResponse {
        revision: range.revision.unwrap_or_default(),
        more: keys.next().is_some(),
        count: kvs.len() as u64,
        kvs,
    })
}

/// What a list shows.
pub struct Page {
    pub objects: Cursor,
    pub revision: u64,
    pub continue_token: String,
    pub remaining: Option<u64>,
}

impl Page {
    /// As [`Cursor::next`], for a caller whose own deletions can push the page's revision out of the history. It then continues at
    /// the newest revision, without the objects that were created meanwhile.
    ///
    /// # Errors
    /// The store's, or those of a conversion.
    pub async fn next_across_compactions(&mut self) -> Result<Option<Vec<KeyValue>>, ReadError> {
        loop {
            match self.objects.next().await {
                Err(ReadError::Store(StoreError::Compacted { .. })) => {
                    self.objects.revision = Some(self.objects.store.revision());
                }
                Ok(Some(mut kvs)) => {
                    kvs.retain(|kv| kv.create_revision <= self.revision);
                    return Ok(Some(kvs));
                }
                other => return other,
            }
        }
    }
}

/// The selected objects of a range of keys as they are now; all are of the kind, which selectors read in this version.
///
/// # Errors
/// 500 when the store is damaged, or a webhook does not make the version.
pub async fn newest(
    call: &Call<'_>,
    (resource, version): (&Arc<Resource>, &str),
    options: &ListOptions,
    start: Bytes,
    end: Bytes,
) -> Result<Page, Status> {
    let mut objects = Cursor::new(call, options, start, end, None)
        .in_version(call, resource, version)
        .indexed(call, resource)
        .await?;
    first(&mut objects).await?;
    let revision = objects.revision.unwrap_or_default();
    Ok(Page { objects, revision, continue_token: String::new(), remaining: None })
}

/// Opens the page of a collection that the options ask for.
///
/// # Errors
/// 410 for compacted revisions, 400 for wrong tokens, 504 for revisions from the future.
pub async fn page(call: &Call<'_>, options: &ListOptions) -> Result<Page, Status> {
    let resource = call.resource;
    let prefix = resource.collection_key(call.namespace());
    let (mut start, mut left) = (prefix.clone(), None);
    let revision;
    if options.continue_token.is_empty() {
        let wanted = options.revision()?;
        fresh(call, wanted).await?;
        let exact = options.version_match == Some(VersionMatch::Exact)
            || (options.version_match.is_none() && options.limit > 0);
        revision = wanted.filter(|w| exact && *w > 0);
    } else {
        if !options.resource_version.is_empty() && options.resource_version != "0" {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
        }
        Next { key: start, revision, left } = decode_token(&prefix, &options.continue_token)?;
        fresh(call, revision).await?;
    }
    let mut end = prefix_end(&prefix);
    let mut limit = options.limit;
    if let Some(name) =
        options.fields.exact("metadata.name").filter(|_| revision.is_none() && options.continue_token.is_empty())
        && !name.is_empty()
        && (!resource.is_namespaced() || !call.namespace().is_empty())
    {
        // There is one such object at most.
        start = resource.key(call.namespace(), name);
        (end, limit) = (key_after(&start), 0);
    }
    let objects = Cursor::new(call, options, start.clone(), end, revision);
    let mut objects = objects.in_version(call, resource, call.info.version).indexed(call, resource).await?;
    let limited =
        if limit > 0 { limit_to(&mut objects, &prefix, limit, left).await } else { first(&mut objects).await };
    let (continue_token, remaining) = limited.map_err(|error| refusal(error, options, &prefix, &start, revision))?;
    let revision = objects.revision.unwrap_or_default();
    Ok(Page { objects, revision, continue_token, remaining })
}

/// The end of a page: a token for what follows, and how much that is.
type End = (String, Option<u64>);

/// Reads the first stretch, and with it the revision.
async fn first(objects: &mut Cursor) -> Result<End, ReadError> {
    objects.read = objects.search(1).await?;
    Ok(Default::default())
}

/// Finds where a page of so many objects ends.
async fn limit_to(objects: &mut Cursor, prefix: &[u8], limit: u64, left: Option<u64>) -> Result<End, ReadError> {
    let wanted = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut search = PageSearch { limit, wanted, kept: Vec::new(), bytes: 0, resume: None, counted: left };
    // Most pages end in the first stretch.
    let mut cost = 0;
    loop {
        if let Some(end) = heavy::run(cost, pin!(search.step(objects, prefix))).await? {
            return Ok(end);
        }
        tokio::task::yield_now().await;
        cost = if objects.options.selects() && objects.opener.is_none() { SEARCH * STRETCH } else { 0 };
    }
}

/// The search for the end of a page.
struct PageSearch {
    limit: u64,
    /// Objects that the page still lacks.
    wanted: usize,
    kept: Vec<KeyValue>,
    /// Of all values of the page.
    bytes: usize,
    /// The first object of the page that was not kept.
    resume: Option<Bytes>,
    /// Objects from the begin of the page to the end of the collection.
    counted: Option<u64>,
}

impl PageSearch {
    /// Goes through one stretch; gives the end when it is there.
    async fn step(&mut self, objects: &mut Cursor, prefix: &[u8]) -> Result<Option<End>, ReadError> {
        let selects = objects.options.selects();
        let count = !selects && self.counted.is_none();
        let mut response = objects.stretch(if selects { 0 } else { self.wanted }, count)?;
        objects.open(&mut response.kvs).await?;
        self.counted = self.counted.or(count.then_some(response.count));
        let (mut more, mut last) = (response.more, None);
        for kv in response.kvs {
            if self.wanted == 0 {
                more = true;
                break;
            }
            last = Some(kv.key.clone());
            if !objects.selects(&kv) {
                continue;
            }
            self.wanted -= 1;
            self.bytes += kv.value.len();
            if self.bytes <= KEPT || self.kept.is_empty() {
                self.kept.push(kv);
            } else if self.resume.is_none() {
                self.resume = Some(kv.key);
            }
        }
        if self.wanted > 0 && more {
            return Ok(None);
        }
        let last = last.filter(|_| more);
        if let Some(last) = &last {
            objects.end = key_after(last);
        }
        objects.read = std::mem::take(&mut self.kept);
        objects.done = self.resume.is_none();
        objects.start = self.resume.take().unwrap_or_default();
        let Some(last) = last else { return Ok(Some(End::default())) };
        let remaining = self.counted.filter(|_| !selects).map(|all| all.saturating_sub(self.limit));
        let revision = i64::try_from(objects.revision.unwrap_or_default()).unwrap_or(i64::MAX);
        Ok(Some((encode_token(prefix, &last, revision, remaining), remaining)))
    }
}

fn refusal(error: ReadError, options: &ListOptions, prefix: &[u8], start: &[u8], wanted: Option<u64>) -> Status {
    let error = match error {
        ReadError::Store(error) => error,
        ReadError::Conversion(status) => return status,
    };
    match error {
        StoreError::Compacted { .. } if options.continue_token.is_empty() => Status::expired(LIST_EXPIRED),
        StoreError::Compacted { .. } => {
            let after = start.strip_suffix(b"\x01").unwrap_or(start);
            Status::expired(CONTINUE_EXPIRED).with_continue(encode_token(prefix, after, -1, None))
        }
        StoreError::FutureRevision { revision } => Status::too_large_resource_version(wanted.unwrap_or(0), revision),
        error => Status::internal(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens() {
        let token = encode_token(b"/registry/core/pods/", b"/registry/core/pods/default/a", 7, None);
        let bytes = URL_SAFE_NO_PAD.decode(&token).unwrap();
        assert_eq!(bytes, br#"{"v":"meta.k8s.io/v1","rv":7,"start":"default/a\u0000"}"#);
        let key = Bytes::from_static(b"/registry/core/pods/default/a\x01");
        let next = decode_token(b"/registry/core/pods/", &token).unwrap();
        assert_eq!(next, Next { key: key.clone(), revision: Some(7), left: None });
        let counted = encode_token(b"/registry/core/pods/", b"/registry/core/pods/default/a", 7, Some(40));
        let next = decode_token(b"/registry/core/pods/", &counted).unwrap();
        assert_eq!(next, Next { key, revision: Some(7), left: Some(40) });
        let inconsistent = encode_token(b"/p/", b"/p/a", -1, Some(3));
        let next = decode_token(b"/p/", &inconsistent).unwrap();
        assert_eq!((next.revision, next.left), (None, None));
        let evil = URL_SAFE_NO_PAD.encode(r#"{"v":"meta.k8s.io/v1","rv":7,"start":"../secrets/a"}"#);
        assert_eq!(decode_token(b"/p/", &evil).unwrap_err().code(), 400);
    }
}
