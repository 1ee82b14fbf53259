//! A kube-rs operator: each Greeting owns a ConfigMap with its text.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Context {
    kind: ApiResource,
    greetings: Api<DynamicObject>,
    maps: Api<ConfigMap>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> kube::Result<()> {
    let client = Client::try_default().await?;
    let (kind, _) =
        kube::discovery::pinned_kind(&client, &GroupVersionKind::gvk("example.com", "v1", "Greeting")).await?;
    let greetings = Api::default_namespaced_with(client.clone(), &kind);
    let maps = Api::default_namespaced(client);
    // One cache is filled by a streaming list, the other by pages.
    Controller::new_with(greetings.clone(), Config::default().streaming_lists(), kind.clone())
        .owns(maps.clone(), Config::default().page_size(1))
        .run(reconcile, |_, _, _| Action::requeue(RETRY_DELAY), Arc::new(Context { kind, greetings, maps }))
        .for_each(async |result| eprintln!("{result:?}"))
        .await;
    Ok(())
}

async fn reconcile(
    greeting: Arc<DynamicObject>,
    context: Arc<Context>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    finalizer(&context.greetings, "example.com/farewell", greeting, |event| async {
        if let Event::Apply(greeting) = event {
            apply(&greeting, &context).await?;
        }
        Ok(Action::await_change())
    })
    .await
}

async fn apply(greeting: &DynamicObject, context: &Context) -> kube::Result<()> {
    let name = greeting.name_any();
    let metadata = json!({"name": name, "ownerReferences": [greeting.controller_owner_ref(&context.kind)]});
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": greeting.data["text"]}});
    let params = PatchParams::apply("greeter").force();
    context.maps.patch(&name, &params, &Patch::Apply(map)).await?;
    // Without a name, as in the documentation of kube-rs.
    let status = json!({"apiVersion": "example.com/v1", "kind": "Greeting", "status": {"observedGeneration": greeting.meta().generation}});
    context.greetings.patch_status(&name, &params, &Patch::Apply(status)).await?;
    Ok(())
}
