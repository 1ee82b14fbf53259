//! create and update: the walk of a write from a decoded object to a transaction. Patches and most subresources end here too.

use super::bounds::{self, Headroom};
use super::confine::{changes_only_finalizers, completes_deletion};
use super::empty;
use super::metadata;
use super::prepare::prepare;
use super::tracking;
use crate::definitions::conversion;
use crate::encoding::codec::{self, BodyFormat};
use crate::footprint;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use crate::service::ApiServer;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use coracle_storage::object::{self, meta, metadata_mut};
use coracle_storage::scan;
use coracle_store::{Compare, KeyValue, Op, Txn};
use http::{Response, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use std::borrow::Cow;
use std::pin::pin;

/// Attempts of a write while others write the same object (unless it insists on a resource version) or take its reservations.
const ATTEMPTS: usize = 64;
/// Attempts to find a free name for `generateName`.
const NAME_ATTEMPTS: usize = 8;

/// What a write left behind.
pub struct Written {
    /// The stored bytes.
    pub value: Bytes,
    /// The revision of the object; 0 when nothing was stored (a dry run of a create).
    pub revision: u64,
    pub created: bool,
}

impl Written {
    /// The answer to the client.
    ///
    /// # Errors
    /// 406 when the client accepts nothing we can write.
    pub async fn respond(mut self, call: &Call<'_>) -> Result<Response<Body>, Status> {
        self.open(call).await?;
        let code = if self.created { StatusCode::CREATED } else { StatusCode::OK };
        if self.revision > 0 {
            return call.stored(code, &self.value, self.revision);
        }
        call.stored_value(code, self.object()?)
    }

    /// Brings the bytes to the version of the call where only a webhook can.
    ///
    /// # Errors
    /// 500 when it does not.
    pub async fn open(&mut self, call: &Call<'_>) -> Result<(), Status> {
        conversion::open(call.dialer(), call.resource, call.info.version, [&mut self.value]).await
    }

    /// The object, in the storage version.
    ///
    /// # Errors
    /// 500 when the bytes are not what this program writes.
    pub fn object(&self) -> Result<Value, Status> {
        let mut object = object::decode(&self.value, self.revision)?;
        if self.revision == 0 {
            metadata_mut(&mut object).remove("resourceVersion");
        }
        Ok(object)
    }
}

/// The verb create.
pub async fn create(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let mut options = WriteOptions::new(call.query, "CreateOptions", false)?;
    let mut object = receive(call, body).await.and_then(|(format, bytes)| {
        options.sent = empty::keep(&bytes);
        decode_object(call, &bytes, format, &options)
    })?;
    if !call.info.name.is_empty() {
        return Err(Status::method_not_allowed());
    }
    place(call, &mut object)?;
    codec::to_storage(call.resource, call.info.version, &mut object);
    insert(call, object, &options).await?.respond(call).await
}

async fn receive(call: &Call<'_>, body: Body) -> Result<(BodyFormat, Bytes), Status> {
    Ok((BodyFormat::of(call.headers)?, body.collect(codec::BODY_MAX).await?))
}

/// Decodes a body as an object of the call's kind, with defaults.
fn decode_object(call: &Call<'_>, bytes: &[u8], format: BodyFormat, options: &WriteOptions) -> Result<Value, Status> {
    let decoded = codec::decode(call.kind(), bytes, format, options.field_validation)?;
    call.warn(decoded.warnings);
    let mut object = decoded.value;
    codec::default(call.kind(), &mut object);
    Ok(object)
}

/// Fills in the namespace of the URL, or refuses another one.
pub fn place(call: &Call<'_>, object: &mut Value) -> Result<(), Status> {
    let namespace = call.namespace().to_owned();
    let metadata = metadata_mut(object);
    match metadata.get("namespace").and_then(Value::as_str).unwrap_or_default() {
        found if found == namespace && !found.is_empty() => {}
        // Of the whole cluster, whatever the client says.
        _ if namespace.is_empty() => {
            metadata.remove("namespace");
        }
        "" => {
            metadata.insert("namespace".to_owned(), Value::String(namespace));
        }
        _ => {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
    }
    Ok(())
}

/// Creates an object (in the storage version); tries other names while `generateName` meets existing ones.
pub async fn insert(call: &Call<'_>, object: Value, options: &WriteOptions) -> Result<Written, Status> {
    let generates = meta(&object, "name").is_empty() && !meta(&object, "generateName").is_empty();
    if !generates {
        return insert_named(call, object, options).await;
    }
    let base = meta(&object, "generateName").to_owned();
    let mut name = String::new();
    for _ in 0..NAME_ATTEMPTS {
        let mut attempt = object.clone();
        name = names::generate(&base);
        metadata_mut(&mut attempt).insert("name".to_owned(), Value::String(name.clone()));
        match insert_named(call, attempt, options).await {
            Err(status) if status.reason() == "AlreadyExists" => {}
            other => return other,
        }
    }
    Err(Status::generate_name_conflict(&call.resource.group, &call.resource.plural, &name))
}

/// Creates an object under its name; chooses again while other objects take what was allocated for it.
async fn insert_named(call: &Call<'_>, mut object: Value, options: &WriteOptions) -> Result<Written, Status> {
    let resource = call.resource;
    for _ in 0..ATTEMPTS {
        let again = resource.strategy.reservations.map(|_| object.clone());
        let name = match insert_once(call, object, options).await? {
            Ok(written) => return Ok(written),
            Err(name) => name,
        };
        if again.is_some() {
            call.server.backend().barrier().await?;
        }
        object = match (call.server.backend().get(&resource.key(call.namespace(), &name))?, again) {
            (Some(existing), _) => return Err(already_exists(resource, &name, &existing)),
            (None, None) => return Err(Status::already_exists(&resource.group, &resource.plural, &name)),
            (None, Some(again)) => again,
        };
    }
    Err(call.modified(meta(&object, "name")))
}

/// The inner error is the object's name, when that or one of its reservations was taken.
async fn insert_once(
    call: &Call<'_>,
    object: Value,
    options: &WriteOptions,
) -> Result<Result<Written, String>, Status> {
    let resource = call.resource;
    let has_version = !matches!(meta(&object, "resourceVersion"), "" | "0");
    let object = prepare(call, object, None, options).await?;
    // Upstream checks this in its store, so after admission and not in a dry run.
    if has_version && !options.dry_run {
        let why = "resourceVersion should not be set on objects to be created";
        return Err(Status::new(StatusCode::INTERNAL_SERVER_ERROR, "", why));
    }
    let name = meta(&object, "name").to_owned();
    let key = resource.key(call.namespace(), &name);
    let value = encode(resource, &*conversion::close(call.dialer(), resource, &object).await?)?;
    bounds::check_object(&value, None, Headroom::NONE)?;
    let mut txn = reservations(resource, None, Some(&object));
    // Freed before any wait, its memory serves the next request while it is in the processor's cache.
    drop(object);
    if let Err(refusal) = footprint::charge(call, &value, None, options.dry_run).await {
        // Controllers create what may exist already, and continue after that error.
        let existing = call.server.backend().get(&key)?;
        return Err(existing.map_or(refusal, |existing| already_exists(resource, &name, &existing)));
    }
    if options.dry_run {
        if let Some(existing) = call.server.backend().get(&key)? {
            return Err(already_exists(resource, &name, &existing));
        }
        return Ok(Ok(Written { value, revision: 0, created: true }));
    }
    let lease = call.server.lease_for(resource).await?;
    txn.compare.push(Compare::ModRevision { key: key.clone(), equals: 0 });
    txn.then.push(Op::Put { key, value: value.clone(), lease });
    let response = call.server.backend().txn(txn).await?;
    Ok(if response.succeeded { Ok(Written { value, revision: response.revision, created: true }) } else { Err(name) })
}

fn already_exists(resource: &Resource, name: &str, existing: &KeyValue) -> Status {
    let status = Status::already_exists(&resource.group, &resource.plural, name);
    let deleting = scan::find(&existing.value, &["metadata", "deletionTimestamp"]).is_some();
    if deleting { status.prefixed("object is being deleted: ") } else { status }
}

/// The stored bytes. They are not checked against [`bounds`]: marking an object for deletion must succeed at any size.
pub fn encode(resource: &Resource, object: &Value) -> Result<Bytes, Status> {
    let mut stored = Cow::Borrowed(object);
    if resource.definition().is_some() && object["apiVersion"] != resource.storage_api_version() {
        codec::from_storage(resource, &resource.storage_version, stored.to_mut());
    }
    object::encode(resource.head(), &stored)
}

/// The verb update, also of status-like subresources.
pub async fn update(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let mut options = WriteOptions::new(call.query, "UpdateOptions", false)?;
    let (format, bytes) = receive(call, body).await?;
    options.sent = empty::keep(&bytes);
    let decode = || {
        let mut object = decode_object(call, &bytes, format, &options)?;
        place(call, &mut object)?;
        check_name(call, &mut object)?;
        codec::to_storage(call.resource, call.info.version, &mut object);
        Ok::<_, Status>(object)
    };
    // Nearly all updates need one attempt, so no copy is kept for a second.
    let first = Mutex::new(Some(decode()?));
    let decoded = || first.lock().take();
    modify(call, &options, &|_| decoded().map_or_else(decode, Ok)).await?.respond(call).await
}

/// The body may leave the name out, but may not give another one.
pub fn check_name(call: &Call<'_>, object: &mut Value) -> Result<(), Status> {
    let wanted = &call.info.name;
    match meta(object, "name") {
        "" => {
            metadata_mut(object).insert("name".to_owned(), Value::String(wanted.clone()));
            Ok(())
        }
        found if found == wanted => Ok(()),
        found => Err(Status::bad_request(format!(
            "the name of the object ({found}) does not match the name on the URL ({wanted})"
        ))),
    }
}

/// Makes the new object (storage version) from the stored one; none when it does not exist. Called again when
/// somebody else wrote in between.
pub type Change<'a> = dyn Fn(Option<&Value>) -> Result<Value, Status> + Send + Sync + 'a;

/// What one attempt came to.
enum Attempt {
    Done(Written),
    /// Somebody else wrote first. True when the caller insists on what it saw.
    Lost(bool),
    /// The transaction failed. It has been applied here, so the local state is as recent as after a barrier.
    Overtaken,
}

/// Reads, changes and writes the named object; creates it where the kind allows that.
pub async fn modify(call: &Call<'_>, options: &WriteOptions, change: &Change<'_>) -> Result<Written, Status> {
    let creates = call.resource.strategy.create_on_update && call.subresource.is_none();
    modify_or(call, options, creates, change).await
}

/// Reads, changes and writes the named object; 404 when it does not exist.
pub async fn modify_existing(call: &Call<'_>, options: &WriteOptions, change: &Change<'_>) -> Result<Written, Status> {
    modify_or(call, options, false, change).await
}

/// Reads, changes and writes the named object. `creates` says what happens when it does not exist; the caller then needs the
/// verb create too.
pub async fn modify_or(
    call: &Call<'_>,
    options: &WriteOptions,
    creates: bool,
    change: &Change<'_>,
) -> Result<Written, Status> {
    let key = call.key();
    let mut fresh = false;
    for _ in 0..ATTEMPTS {
        let existing = call.server.backend().get(&key)?;
        let attempt = match &existing {
            None if fresh => {
                if !creates {
                    return Err(call.not_found());
                }
                call.authorize("create").await?;
                let created = change(None)?;
                match insert_named(call, without_version(created), options).await {
                    Err(status) if status.reason() == "AlreadyExists" => Ok(Attempt::Lost(false)),
                    other => other.map(Attempt::Done),
                }
            }
            // Another member may know more.
            None => Ok(Attempt::Lost(false)),
            // The object may be far larger than what the caller sent.
            Some(existing) => {
                let cost = heavy::cost_of_json(existing.value.len(), heavy::shape_of(&existing.value));
                heavy::run_for(call.owner(), cost, pin!(attempt(call, options, change, &key, existing))).await
            }
        };
        match attempt {
            Ok(Attempt::Done(written)) => return Ok(written),
            Ok(Attempt::Lost(true)) if fresh => return Err(call.modified(&call.info.name)),
            Ok(Attempt::Lost(_)) => _ = call.server.backend().barrier().await?,
            Ok(Attempt::Overtaken) => {}
            Err(status) => return Err(status),
        }
        fresh = true;
    }
    Err(call.modified(&call.info.name))
}

/// An object about to be created by an update; a resource version of "0" or none is fine.
fn without_version(mut object: Value) -> Value {
    metadata_mut(&mut object).remove("resourceVersion");
    object
}

async fn attempt(
    call: &Call<'_>,
    options: &WriteOptions,
    change: &Change<'_>,
    key: &Bytes,
    existing: &KeyValue,
) -> Result<Attempt, Status> {
    let resource = call.resource;
    let mut before = existing.value.clone();
    conversion::open(call.dialer(), resource, call.info.version, [&mut before]).await?;
    let mut old = object::decode(&before, existing.mod_revision)?;
    if resource.definition().is_some() {
        codec::from_storage(resource, call.info.version, &mut old);
    } else if resource.has_later_defaults {
        // Else the writer would own the default, and the generation would count it as a change.
        codec::default(call.storage_kind(), &mut old);
    }
    resource.strategy.gated.iter().for_each(|gated| gated.drop_removed(&mut old));
    let object = change(Some(&old))?;
    match meta(&object, "resourceVersion") {
        "" | "0" if resource.strategy.unconditional_update || call.subresource.is_some() => {}
        "" | "0" => {
            let error = FieldError::invalid("metadata.resourceVersion", 0, "must be specified for an update");
            let name = &call.info.name;
            return Err(Status::invalid(&resource.group, &resource.plural, name, &[error]));
        }
        version if version == existing.mod_revision.to_string() => {}
        _ => return Ok(Attempt::Lost(true)),
    }
    let (wanted, uid) = (meta(&object, "uid"), meta(&old, "uid"));
    if !wanted.is_empty() && wanted != uid {
        let why = format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}",
            String::from_utf8_lossy(key)
        );
        return Err(Status::conflict(&resource.group, &resource.plural, &call.info.name, why));
    }
    let mut object = prepare(call, object, Some(&old), options).await?;
    tracking::keep_times(&mut object, &old);
    let value = encode(resource, &*conversion::close(call.dialer(), resource, &object).await?)?;
    let deletes = completes_deletion(resource, &object, &old);
    if !deletes {
        // Bytes are compared, so a write that changes nothing still migrates an object to the current version, schema and key.
        if value == existing.value && !call.server.backend().is_stale(key) {
            return Ok(Attempt::Done(Written { value, revision: existing.mod_revision, created: false }));
        }
        let is_lifecycle =
            matches!(call.subresource_name(), "status" | "finalize") || changes_only_finalizers(&object, &old);
        bounds::check_object(&value, Some(&existing.value), Headroom::of(call, is_lifecycle))?;
    }
    let mut txn = reservations(resource, Some(&old), (!deletes).then_some(&object));
    // As for a create, only what is needed afterwards is kept during the waits for the footprint and the disk.
    drop((old, object));
    if !deletes {
        footprint::charge(call, &value, Some(&existing.value), options.dry_run).await?;
    }
    if options.dry_run {
        return Ok(Attempt::Done(Written { value, revision: existing.mod_revision, created: false }));
    }
    let operation = if deletes {
        Op::Delete { key: key.clone() }
    } else {
        let lease = call.server.lease_for(resource).await?;
        Op::Put { key: key.clone(), value: value.clone(), lease }
    };
    txn.compare.push(Compare::ModRevision { key: key.clone(), equals: existing.mod_revision });
    txn.then.push(operation);
    let response = call.server.backend().txn(txn).await?;
    if !response.succeeded {
        return Ok(Attempt::Overtaken);
    }
    let revision = if deletes { existing.mod_revision } else { response.revision };
    Ok(Attempt::Done(Written { value, revision, created: false }))
}

/// The part of a transaction that brings the reservations of `old` to those of `new`; none is an object that does not exist.
pub(crate) fn reservations(resource: &Resource, old: Option<&Value>, new: Option<&Value>) -> Txn {
    let mut txn = Txn::default();
    if let (Some(key), Some(old), None) = (resource.strategy.deleted_with, old, new) {
        txn.then.push(Op::Delete { key: key(meta(old, "name")) });
    }
    let Some(reservations) = resource.strategy.reservations else { return txn };
    let now = metadata::now();
    let [mut had, has] = [old, new].map(|object| object.map(|object| reservations(object, &now)).unwrap_or_default());
    for (key, value) in has {
        if had.remove(&key).is_none() {
            txn.compare.push(Compare::ModRevision { key: key.clone(), equals: 0 });
            txn.then.push(Op::Put { key, value, lease: 0 });
        }
    }
    txn.then.extend(had.into_keys().map(|key| Op::Delete { key }));
    txn
}

/// Changes a stored object without admission and strategy: for the server's own bookkeeping (bindings, evictions), as
/// upstream's storage does.
///
/// # Errors
/// 404 when it is not there, whatever `change` answers.
pub async fn direct(
    server: &ApiServer,
    resource: &Resource,
    namespace: &str,
    name: &str,
    dry_run: bool,
    headroom: Headroom,
    change: &(dyn Fn(Value) -> Result<Value, Status> + Send + Sync),
) -> Result<Written, Status> {
    let key = resource.key(namespace, name);
    let mut fresh = false;
    for _ in 0..ATTEMPTS {
        if let Some(existing) = server.backend().get(&key)? {
            match change(object::decode_kv(&existing)?).and_then(|object| encode(resource, &object)) {
                Ok(value) => {
                    bounds::check_object(&value, Some(&existing.value), headroom)?;
                    if dry_run || value == existing.value {
                        return Ok(Written { value, revision: existing.mod_revision, created: false });
                    }
                    let txn = Txn {
                        compare: vec![Compare::ModRevision { key: key.clone(), equals: existing.mod_revision }],
                        then: vec![Op::Put { key: key.clone(), value: value.clone(), lease: existing.lease }],
                        or_else: Vec::new(),
                    };
                    let response = server.backend().txn(txn).await?;
                    if response.succeeded {
                        return Ok(Written { value, revision: response.revision, created: false });
                    }
                }
                Err(status) if fresh => return Err(status),
                // Perhaps only because this server is behind.
                Err(_) => {}
            }
        } else if fresh {
            return Err(Status::not_found(&resource.group, &resource.plural, name));
        }
        server.backend().barrier().await?;
        fresh = true;
    }
    Err(Status::modified(&resource.group, &resource.plural, name))
}
