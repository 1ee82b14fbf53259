//! Deletes an object that cannot be read, such as a Secret whose key is lost (KEP-3926). Admission, finalizers and preconditions
//! need the object, so none of them applies.

use crate::audit;
use crate::routing::call::Call;
use crate::routing::options::DeleteOptions;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::{self, Status};
use coracle_auth::{Attributes, impersonation};
use coracle_storage::{heavy, object};
use coracle_store::{Compare, KeyValue, Op, RangeRequest, Store, StoreError, Txn, key_after};
use http::{Response, StatusCode};
use std::pin::pin;

/// Required in addition to `delete`.
const VERB: &str = "unsafe-delete-ignore-read-errors";

/// The verb delete with [`DeleteOptions::is_unsafe`].
///
/// # Errors
/// 403 without the permission, 409 for an object that can be read.
pub async fn delete(call: &Call<'_>, options: &DeleteOptions) -> Result<Response<Body>, Status> {
    audit::annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", String::new);
    let (resource, name, key) = (call.resource, call.info.name.as_str(), call.key());
    let attributes = Attributes { verb: VERB, ..call.info.attributes() };
    let decision = call.server.authorizer().decide(call.identity.user(), &attributes).await;
    if !decision.allowed {
        let why = format!("not permitted to do \"{VERB}\", reason: {}", decision.reason);
        return Err(Status::forbidden(&resource.group, &resource.plural, name, why));
    }
    impersonation::check_constraint(call.identity, &attributes, call.server.authorizer()).await?;
    let backend = call.server.backend();
    backend.barrier().await?;
    // Read first, so that the transaction fails if anything later than this was judged.
    let stored = read_stored(backend.store(), &key)?.ok_or_else(|| call.not_found())?;
    let is_readable = match backend.store().get(&key) {
        Ok(Some(kv)) => heavy::run(kv.value.len() / 4, pin!(async { object::decode_kv(&kv).is_ok() })).await,
        Ok(None) => return Err(call.not_found()),
        Err(StoreError::Undecodable { .. }) => false,
        Err(error) => return Err(Status::internal(error)),
    };
    if is_readable {
        let why = format!(
            "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: unsafe deletion is not allowed because the object is decodable from storage",
            String::from_utf8_lossy(&key)
        );
        return Err(Status::conflict(&resource.group, &resource.plural, name, why));
    }
    if !options.dry_run {
        let compare = vec![Compare::ModRevision { key: key.clone(), equals: stored.mod_revision }];
        if !backend.txn(Txn { compare, then: vec![Op::Delete { key }], or_else: Vec::new() }).await?.succeeded {
            return Err(call.modified(name));
        }
        tracing::warn!(user = %call.identity.user().name, path = call.info.path, "deleted an object that cannot be read");
    }
    let mut success = status::deleted("", &resource.kind, name, "");
    success["code"] = StatusCode::OK.as_u16().into();
    call.value(StatusCode::OK, &success)
}

fn read_stored(store: &Store, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    let request = RangeRequest { start: key.clone(), end: key_after(key), ..RangeRequest::default() };
    Ok(store.range_stored(&request).map_err(Status::internal)?.kvs.pop())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::options::UNSAFE_DELETE;
    use crate::testing::Harness;
    use coracle_auth::Identity;
    use coracle_store::{WatchError, WatchRequest};
    use serde_json::{Value, json};

    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

    #[tokio::test]
    async fn only_an_unreadable_object_is_deleted_and_only_with_the_permission() {
        let h = Harness::new();
        let rule = json!({"verbs": ["delete"], "apiGroups": [""], "resources": ["secrets"]});
        let binding = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"},
            "subjects": [{"kind": "User", "name": "jane"}]});
        assert_eq!(
            h.post(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "r"}, "rules": [rule]})).await.0,
            201
        );
        assert_eq!(h.post(&format!("{RBAC}/clusterrolebindings"), binding).await.0, 201);
        for name in ["good", "lost"] {
            assert_eq!(h.post(SECRETS, json!({"metadata": {"name": name}})).await.0, 201);
        }
        let store = h.server.backend().store();
        store.set_decoder(b"/registry/core/secrets/default/lost", Box::new(|_, _| Err("no key".to_owned())));
        let all = WatchRequest { start: "/registry/".into(), end: Bytes::new(), from_revision: None };
        let mut watcher = store.watch(all).unwrap();

        let (admin, jane) = (Identity::apiserver(), Identity::in_process("jane", &[]));
        for (caller, target, expected) in [
            (&admin, "/lost?".to_owned(), 500),
            (&jane, format!("/lost?{UNSAFE_DELETE}=true"), 403),
            (&admin, format!("?{UNSAFE_DELETE}=true"), 422),
            (&admin, format!("/lost?{UNSAFE_DELETE}=true&gracePeriodSeconds=0"), 422),
            (&admin, format!("/good?{UNSAFE_DELETE}=true"), 409),
            (&admin, format!("/lost?{UNSAFE_DELETE}=true&dryRun=All"), 200),
            (&admin, format!("/lost?{UNSAFE_DELETE}=true"), 200),
            (&admin, format!("/lost?{UNSAFE_DELETE}=true"), 404),
        ] {
            let (code, response) = h.send_as(caller, "DELETE", &format!("{SECRETS}{target}"), &[], Value::Null).await;
            assert_eq!(code, expected, "{target}: {response}");
        }
        assert!(matches!(watcher.try_next(), Err(WatchError::Compacted { .. })), "watchers list again");
        assert_eq!(h.get(SECRETS).await.0, 200);
    }
}
