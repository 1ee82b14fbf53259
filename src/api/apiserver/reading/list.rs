//! The verb list. The answer is made while it is sent: a client that does not read holds one piece of it.

use super::collection::{self, Cursor, Page, STRETCH};
use super::node_summary;
use super::omission::Omission;
use super::pod_network;
use crate::definitions::conversion;
use crate::encoding::codec;
use crate::encoding::convert::partial_metadata;
use crate::kinds::resources::Resource;
use crate::routing::backlog::Backlog;
use crate::routing::call::Call;
use crate::routing::deadline;
use crate::routing::metering::Meter;
use crate::routing::negotiate::{Accepted, Format, View};
use crate::routing::options::ListOptions;
use crate::table;
use bytes::{Bytes, BytesMut};
use coracle_admission::defaults::default_storage_class;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::versions::CHANGED_SINCE;
use coracle_apimachinery::status::Status;
use coracle_http::server::respond;
use coracle_schema::{self as schema, proto, yaml};
use coracle_storage::heavy;
use coracle_storage::object;
use coracle_store::KeyValue;
use coracle_webhook::Dialer;
use futures::StreamExt;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use std::pin::pin;
use std::sync::Arc;
use tokio::time::Instant;

/// Size of the pieces in which long lists are sent; small enough that the allocator does not map and unmap each one.
const PIECE: usize = 64 * 1024;

/// The verb list.
pub async fn list(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let mut accepted = pod_network::negotiate(call)?;
    let options = ListOptions::new(call.query, call.resource, false)?;
    // Other views and custom resources have no protobuf form.
    if accepted.format == Format::Protobuf && (accepted.view != View::Object || !call.resource.has_protobuf()) {
        accepted.format = Format::Json;
    }
    let deadline = Instant::now() + deadline::of(call.query)?;
    let omission = Omission::of(call, accepted)?;
    let page = collection::page(call, &options).await?;
    let is_classes = call.resource.plural == "storageclasses" && call.resource.definition().is_none();
    let default_class = if is_classes && accepted.view == View::Table {
        default_storage_class(call.server.authorizer().objects())?
    } else {
        None
    };
    let shape = Shape {
        default_class,
        // A first list is copied, which is cheaper for the server when all nodes start at once.
        has_summaries: node_summary::is_requested(call, accepted) && call.query.get(CHANGED_SINCE).is_some(),
        resource: call.resource.clone(),
        version: call.info.version.to_owned(),
        accepted,
        include: table::Include::of(call.query)?,
        dialer: call.dialer().clone(),
    };
    let mut pieces = ListEncoder { shape, head: Vec::new(), page, first: true, done: false, deadline, omission };
    let first = pieces.begin().await?;
    let body = if pieces.done {
        Body::full(first)
    } else {
        let meter = Meter::of(call);
        meter.backlog.admit(first.len())?;
        let rest = futures::stream::try_unfold((pieces, meter), async |(mut pieces, meter)| {
            if pieces.done {
                return Ok(None);
            }
            meter.backlog.pause().await;
            // The head has been sent: all that is left is to break off.
            let piece = meter.part(pin!(pieces.next())).await.map_err(|status| BoxError::from(status.to_string()))?;
            Ok::<_, BoxError>(Some((piece, (pieces, meter))))
        });
        let pieces = futures::stream::iter([Ok(first)]).chain(rest);
        Body::stream(pieces.flat_map(move |piece| futures::stream::iter(frames(piece, meter.backlog))))
            .holding(call.take_seat())
    };
    let mut response = respond(StatusCode::OK, accepted.format.media_type(), body);
    if let Some(omission) = omission {
        response.headers_mut().insert(CHANGED_SINCE, omission.since.into());
    }
    Ok(response)
}

/// Copies a piece with a large object into parts that are freed as they are sent. A connection requests the next piece while the end
/// of this one is unsent, which would keep all of it in memory.
fn frames(piece: Result<Bytes, BoxError>, backlog: Backlog) -> Vec<Result<Bytes, BoxError>> {
    match piece {
        Ok(piece) if piece.len() > PIECE + STRETCH => {
            piece.chunks(STRETCH).map(|chunk| Ok(backlog.hold(Bytes::copy_from_slice(chunk)))).collect()
        }
        piece => vec![piece.map(|piece| backlog.hold(piece))],
    }
}

/// An object as an item of a list. Only custom resources keep their `apiVersion` and `kind` there.
pub fn as_item(resource: &Resource, mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut().filter(|_| resource.definition().is_none()) {
        fields.remove("apiVersion");
        fields.remove("kind");
    }
    object
}

/// How the client wants the list.
struct Shape {
    resource: Arc<Resource>,
    version: String,
    accepted: Accepted,
    include: table::Include,
    /// In a table of StorageClasses, the one that claims get. Others may have the annotation too.
    default_class: Option<String>,
    /// See [`node_summary`].
    has_summaries: bool,
    dialer: Dialer,
}

impl Shape {
    /// Whether stored bytes are copied.
    fn copies(&self) -> bool {
        !self.has_summaries && codec::copies(&self.resource, &self.version, self.accepted)
    }

    /// The version that items in the metadata view name. Items of a list in protobuf have none, and client-go's metadata client
    /// keeps what it finds: with one, a listed object would not equal the same object from a get or a watch.
    fn metadata_version(&self) -> Option<&'static str> {
        (!self.accepted.replaces_protobuf).then_some(self.accepted.meta_version)
    }

    /// Appends an item without parsing it; false when that cannot be.
    fn splice(&self, kv: &KeyValue, out: &mut BytesMut) -> bool {
        let (head, value, revision) = (self.resource.head(), &kv.value, kv.mod_revision);
        match self.accepted.view {
            _ if !self.copies() || !self.resource.is_current(revision) => false,
            View::Metadata => object::splice_metadata(head, value, revision, self.metadata_version(), out),
            _ if self.resource.definition().is_some() => object::splice(head, value, revision, out),
            _ => object::splice_item(head, value, revision, out),
        }
    }

    /// What stands before the items. `items` is their length, which only protobuf needs.
    fn head(&self, page: &Page, items: usize) -> Result<Vec<u8>, Status> {
        let mut meta = json!({ "resourceVersion": page.revision.to_string() });
        if !page.continue_token.is_empty() {
            meta["continue"] = json!(page.continue_token);
        }
        if let Some(remaining) = page.remaining {
            meta["remainingItemCount"] = json!(remaining);
        }
        let of_meta = format!("meta.k8s.io/{}", self.accepted.meta_version);
        let (kind, api_version) = match self.accepted.view {
            View::Object | View::Network => {
                (self.resource.list_kind.to_string(), self.resource.api_version(&self.version))
            }
            View::Metadata => ("PartialObjectMetadataList".to_owned(), of_meta),
            View::Table => ("Table".to_owned(), of_meta),
        };
        let items_name = if self.accepted.view == View::Table { "rows" } else { "items" };
        match self.accepted.format {
            Format::Protobuf => {
                proto::list_head(schema::builtin(), &api_version, &kind, &meta, items).map_err(Status::internal)
            }
            Format::Yaml => {
                let mut head = json!({ "apiVersion": api_version, "kind": kind, "metadata": meta });
                if self.accepted.view == View::Table {
                    head["columnDefinitions"] = self.resource.printing.columns(&self.resource.kind);
                }
                Ok(format!("{}{items_name}:", yaml::to_string(&head)).into_bytes())
            }
            Format::Json => {
                let mut head = format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\",\"metadata\":{meta}");
                if self.accepted.view == View::Table {
                    head.push_str(&format!(
                        ",\"columnDefinitions\":{}",
                        self.resource.printing.columns(&self.resource.kind)
                    ));
                }
                head.push_str(&format!(",\"{items_name}\":"));
                Ok(head.into_bytes())
            }
        }
    }

    async fn open(&self, kvs: &mut [KeyValue]) -> Result<(), Status> {
        let values = kvs.iter_mut().map(|kv| &mut kv.value);
        conversion::open(&self.dialer, &self.resource, &self.version, values).await
    }

    /// Appends one item.
    fn item(&self, kv: &KeyValue, first: bool, out: &mut BytesMut) -> Result<(), Status> {
        if self.accepted.format == Format::Json {
            out.extend_from_slice(if first { b"[" } else { b"," });
        }
        if self.splice(kv, out) {
            return Ok(());
        }
        let mut item = object::decode_kv(kv)?;
        codec::from_storage(&self.resource, &self.version, &mut item);
        let shown = match self.accepted.view {
            View::Object if self.has_summaries => node_summary::summarize(item, None).unwrap_or_default(),
            View::Object => as_item(&self.resource, item),
            View::Metadata => {
                let mut partial = partial_metadata(&self.resource, &item, self.accepted.meta_version);
                if self.metadata_version().is_some() {
                    partial
                } else {
                    json!({ "metadata": partial["metadata"].take() })
                }
            }
            View::Network => pod_network::project(&item),
            View::Table => {
                let mut row = table::row(&self.resource, &item, self.include, self.accepted.meta_version);
                if let Some(name) = self.default_class.as_deref().filter(|name| row["cells"][0] == *name) {
                    row["cells"][0] = table::default_name(name);
                }
                row
            }
        };
        match self.accepted.format {
            Format::Json => out.extend_from_slice(shown.to_string().as_bytes()),
            Format::Yaml => {
                if first {
                    out.extend_from_slice(b"\n");
                }
                out.extend_from_slice(yaml::to_string(&json!([shown])).as_bytes());
            }
            Format::Protobuf => out.extend_from_slice(&proto::list_item(schema::builtin(), self.item_type()?, &shown)),
        }
        Ok(())
    }

    fn tail(&self, empty: bool) -> &'static [u8] {
        let has_null_rows = self.accepted.view == View::Table && self.resource.printing.has_null_rows();
        match self.accepted.format {
            Format::Json if empty && has_null_rows => b"null}\n",
            Format::Json if empty => b"[]}\n",
            Format::Json => b"]}\n",
            Format::Yaml if empty => b" []\n",
            Format::Yaml => b"",
            Format::Protobuf => proto::LIST_TAIL,
        }
    }

    fn item_type(&self) -> Result<schema::TypeId, Status> {
        codec::type_of(self.resource.in_version(&self.version))
    }

    /// The length of more items in protobuf, which stands before all of them: they are made twice, but never all held.
    async fn length(&self, mut objects: Cursor) -> Result<usize, Status> {
        let mut length = 0;
        while let Some(mut kvs) = objects.next().await? {
            self.open(&mut kvs).await?;
            let items = async {
                let mut out = BytesMut::new();
                kvs.iter().try_for_each(|kv| self.item(kv, false, &mut out)).map(|()| out.len())
            };
            length += heavy::run(STRETCH, pin!(items)).await?;
        }
        Ok(length)
    }
}

/// A list on its way to the client.
struct ListEncoder {
    shape: Shape,
    head: Vec<u8>,
    page: Page,
    first: bool,
    done: bool,
    deadline: Instant,
    omission: Option<Omission>,
}

impl ListEncoder {
    /// The head and the first items.
    async fn begin(&mut self) -> Result<Bytes, Status> {
        if self.shape.accepted.format != Format::Protobuf {
            self.head = self.shape.head(&self.page, 0)?;
            return self.next().await;
        }
        // Most lists end in the first piece: their items are made once.
        let items = self.next().await?;
        let length = match self.done {
            true => items.len() - proto::LIST_TAIL.len(),
            false => items.len() + self.shape.length(self.page.objects.clone()).await?,
        };
        let mut out = self.shape.head(&self.page, length)?;
        out.extend_from_slice(&items);
        Ok(out.into())
    }

    async fn next(&mut self) -> Result<Bytes, Status> {
        let mut out = BytesMut::from(&std::mem::take(&mut self.head)[..]);
        let mut rest = PIECE;
        while out.len() < PIECE {
            if Instant::now() > self.deadline {
                return Err(Status::timeout("request did not complete within the allotted timeout", 0));
            }
            let Some(mut kvs) = self.page.objects.next().await? else {
                match &self.omission {
                    Some(omission) => out.extend_from_slice(omission.tail(self.first).as_bytes()),
                    None => out.extend_from_slice(self.shape.tail(self.first)),
                }
                self.done = true;
                break;
            };
            if let Some(omission) = &mut self.omission {
                omission.apply(&mut kvs);
                // A piece may never fill up, so the list would not wait for its client.
                tokio::task::yield_now().await;
            }
            self.shape.open(&mut kvs).await?;
            let bytes: usize = kvs.iter().map(|kv| kv.value.len()).sum();
            // Once for the whole piece when there is more: growing copies what is there.
            let rest = if self.page.objects.is_read() || bytes >= PIECE { 0 } else { std::mem::take(&mut rest) };
            out.reserve(bytes + 48 * kvs.len() + rest);
            let cost = if self.shape.copies() { bytes / heavy::COPIED } else { bytes };
            let write = async {
                for kv in &kvs {
                    self.shape.item(kv, std::mem::take(&mut self.first), &mut out)?;
                }
                Ok::<_, Status>(())
            };
            heavy::run(cost, pin!(write)).await?;
        }
        Ok(out.freeze())
    }
}
