//! Publishes the CAs of the API's certificate as a ClusterTrustBundle. It has the content of `kube-root-ca.crt`, so it holds
//! both CAs during a rotation. Its name follows its content; pods select it by its signer.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CLUSTER_TRUST_BUNDLES;
use coracle_apimachinery::client::watch::{Target, Watcher};
use coracle_apimachinery::client::{ApiResult, Backoff, Client, PatchKind};
use coracle_apimachinery::json::text_at;
use coracle_controller_runtime::Term;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
/// Failures without a warning. The role of the publisher appears shortly after the kind.
const QUIET_FAILURES: u32 = 5;

/// Starts the publisher for a term of leadership.
pub fn start(term: &Term, root_ca_pem: watch::Receiver<Arc<str>>) {
    let client = term.api("kube-apiserver-serving-clustertrustbundle-publisher").client().clone();
    term.start_task("serving-trust-bundle", move || run(client.clone(), root_ca_pem.clone()));
}

/// An informer would keep the bundles of all signers.
async fn run(client: Client, mut root_ca_pem: watch::Receiver<Arc<str>>) {
    let target = Target::all(CLUSTER_TRUST_BUNDLES.collection("")).with_fields(format!("spec.signerName={SIGNER}"));
    let mut watcher = Watcher::new(client.clone(), target);
    let (mut retry, mut failures) = (RETRY, 0_u32);
    loop {
        let pem = Arc::clone(&root_ca_pem.borrow_and_update());
        if let Err(error) = publish(&client, &pem).await {
            failures = failures.saturating_add(1);
            if failures > QUIET_FAILURES {
                tracing::warn!(%error, signer = SIGNER, "failed to publish a ClusterTrustBundle");
            }
            tokio::time::sleep(retry.delay()).await;
            continue;
        }
        (retry, failures) = (RETRY, 0);
        tokio::select! {
            _ = watcher.next() => {}
            Ok(()) = root_ca_pem.changed() => {}
        }
    }
}

/// The new bundle exists before the others go, so a pod never finds none.
async fn publish(client: &Client, pem: &str) -> ApiResult<()> {
    let name = format!("{}:{}", SIGNER.replace('/', ":"), hex::encode(&Sha256::digest(pem)[..12]));
    let collection = CLUSTER_TRUST_BUNDLES.collection("");
    let bundles = client.scan(Target::all(&collection).with_fields(format!("spec.signerName={SIGNER}")));
    let bundles = bundles.project(Some::<Value>).await?.skip_unreadable();
    let (own, others): (Vec<&Value>, Vec<&Value>) =
        bundles.iter().partition(|bundle| text_at(bundle, "/metadata/name") == name);
    let spec = json!({"signerName": SIGNER, "trustBundle": pem});
    match own.first() {
        Some(bundle) if bundle["spec"] == spec => {}
        Some(_) => {
            let path = CLUSTER_TRUST_BUNDLES.object("", &name);
            client.patch::<_, IgnoredAny>(&path, PatchKind::Merge, &json!({"spec": spec})).await?;
        }
        None => {
            let (version, kind) = (CLUSTER_TRUST_BUNDLES.api_version(), &CLUSTER_TRUST_BUNDLES.kind);
            let bundle = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
            client.create::<_, IgnoredAny>(&collection, &bundle).await?;
        }
    }
    for bundle in others {
        optional(client.delete(&CLUSTER_TRUST_BUNDLES.object("", text_at(bundle, "/metadata/name")), &()).await)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use coracle_apiserver::testing::Harness;
    use coracle_auth::Identity;
    use coracle_auth::pki::ClusterKeys;

    use super::*;
    use coracle_apimachinery::json::items;

    #[tokio::test]
    async fn one_bundle_follows_the_authorities_through_a_rotation() {
        let h = Harness::new();
        let client = coracle_apiserver::client(&h.server, Identity::apiserver());
        let authority = || ClusterKeys::generate(SystemTime::now()).unwrap().server_ca.certificate_pem().to_owned();
        let (old, new) = (authority(), authority());
        for pem in [old.clone(), old.clone(), format!("{old}{new}"), new] {
            publish(&client, &pem).await.unwrap();
            let (_, list) = h.get(&CLUSTER_TRUST_BUNDLES.collection("")).await;
            let specs: Vec<&Value> = items(&list["items"]).map(|bundle| &bundle["spec"]).collect();
            assert_eq!(specs, [&json!({"signerName": SIGNER, "trustBundle": pem})]);
        }
    }
}
