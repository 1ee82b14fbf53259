//! The path from which nodes read what their ingress proxies need.

use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_common::findings::Findings;
use coracle_common::ingress::FEED_PATH;
use coracle_ingress::feed::Hub;
use futures::FutureExt;
use http::{Request, Response};

/// Serves the feed, to nodes only: it holds private keys, and roles for monitoring often allow every path.
pub fn attach(api: &ApiServer, findings: &Findings) {
    let hub = Hub::new(coracle_apiserver::client(api, Identity::apiserver()), findings.clone(), api.shutdown());
    let handler = move |request: Request<Body>| {
        let response = match request.extensions().get::<Identity>().and_then(|caller| caller.user().as_node()) {
            Some(_) => Response::new(hub.subscribe()),
            None => Status::forbidden_message("", "", "", format!("only nodes may read {FEED_PATH}")).into_response(),
        };
        std::future::ready(response).boxed()
    };
    api.add_path(FEED_PATH, Arc::new(handler));
}
