//! Lists without the objects that the client knows; see [`coracle_apimachinery::client::versions`].

use crate::routing::call::Call;
use crate::routing::negotiate::{Accepted, Format, View};
use coracle_apimachinery::client::versions::{CHANGED_SINCE, Digest};
use coracle_apimachinery::scan;
use coracle_apimachinery::status::Status;
use coracle_store::KeyValue;

/// What one response has omitted so far.
#[derive(Clone, Copy)]
pub(super) struct Omission {
    pub since: u64,
    digest: Digest,
}

impl Omission {
    /// `None` for a list of everything.
    pub fn of(call: &Call<'_>, accepted: Accepted) -> Result<Option<Self>, Status> {
        let Some(text) = call.query.get(CHANGED_SINCE) else { return Ok(None) };
        // The watches of these views omit changes, so the client's digest would differ.
        if accepted.view == View::Network || super::node_summary::is_requested(call, accepted) {
            return Ok(None);
        }
        match text.parse() {
            Ok(since) if accepted.format == Format::Json => Ok(Some(Self { since, digest: Digest::default() })),
            _ => Err(Status::bad_request(format!(
                "{CHANGED_SINCE} {text:?}: must be a resource version, in a request for JSON"
            ))),
        }
    }

    /// Moves the unchanged objects into the digest.
    pub fn apply(&mut self, objects: &mut Vec<KeyValue>) {
        let since = self.since;
        for object in objects.iter().filter(|object| object.mod_revision <= since) {
            let uid = scan::text(&object.value, &["metadata", "uid"]).unwrap_or_default();
            self.digest = self.digest.union(Digest::of(&uid, object.mod_revision));
        }
        objects.retain(|object| object.mod_revision > since);
    }

    /// What follows the items.
    pub fn tail(&self, is_empty: bool) -> String {
        format!("{}],\"omitted\":{}}}\n", if is_empty { "[" } else { "" }, self.digest.0)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Harness;
    use coracle_apimachinery::body::{Body, BoxError};
    use coracle_apimachinery::client::watch::{Event, Watcher};
    use coracle_apimachinery::client::{ByteCost, Client, Exchange, Target};
    use coracle_auth::Identity;
    use serde_json::{Value, json};

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";

    /// Every watch of this client has expired.
    fn client(h: &Harness) -> Client {
        Client::new(h.server.clone()).with_cost(ByteCost::Ordinary).with_layer(|mut request, send| -> Exchange {
            if request.uri().query().unwrap().contains("watch=") {
                let gone = http::Response::builder().status(410).body(Body::empty());
                return Box::pin(std::future::ready(gone.map_err(BoxError::from)));
            }
            request.extensions_mut().insert(Identity::apiserver());
            send(request)
        })
    }

    async fn assert_events(watcher: &mut Watcher, expected: &str) {
        for expected in expected.split(' ') {
            match watcher.next().await {
                Event::Applied(object) => assert_eq!(object.name, expected),
                other => assert_eq!(format!("{other:?}"), expected),
            }
        }
    }

    #[tokio::test]
    async fn a_watcher_gets_only_the_changes_unless_an_object_was_deleted() {
        let h = Harness::new();
        let map = |name: &str| json!({"metadata": {"name": name}});
        h.post(MAPS, map("a")).await;
        h.post(MAPS, map("b")).await;
        let mut watcher = Watcher::new(client(&h), Target::all(MAPS));
        assert_events(&mut watcher, "Restarted a b Synced").await;

        h.post(MAPS, map("c")).await;
        let merge = [("content-type", "application/merge-patch+json")];
        assert_eq!(h.send("PATCH", &format!("{MAPS}/b"), &merge, json!({"data": {"k": "v"}})).await.0, 200);
        assert_events(&mut watcher, "c b").await;

        assert_eq!(h.send("DELETE", &format!("{MAPS}/a"), &[], Value::Null).await.0, 200);
        assert_events(&mut watcher, "Restarted b c Synced").await;
        assert_eq!(h.get(&format!("{MAPS}?coracle-changed-since=x")).await.0, 400);
    }

    #[tokio::test]
    async fn the_digest_covers_all_pages_and_shows_an_object_that_has_left_the_selection() {
        let h = Harness::new();
        let map = |name: &str| json!({"metadata": {"name": name, "labels": {"k": "v"}}});
        h.post(MAPS, map("a")).await;
        h.post(MAPS, map("b")).await;
        let paged = client(&h).with_layer(|mut request, send| -> Exchange {
            *request.uri_mut() = request.uri().to_string().replace("limit=500", "limit=1").parse().unwrap();
            send(request)
        });
        let mut watcher = Watcher::new(paged, Target::all(MAPS).with_labels("k=v"));
        assert_events(&mut watcher, "Restarted a b Synced").await;
        for name in ["c", "d"] {
            h.post(MAPS, map(name)).await;
            assert_events(&mut watcher, name).await;
        }
        let merge = [("content-type", "application/merge-patch+json")];
        h.send("PATCH", &format!("{MAPS}/a"), &merge, json!({"metadata": {"labels": null}})).await;
        assert_events(&mut watcher, "Restarted b c d Synced").await;
    }
}
