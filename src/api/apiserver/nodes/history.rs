//! The day of figures that nodes keep, merged when somebody requests it. A server stores none of it.

use std::collections::BTreeMap;
use std::fmt::Write;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::status::Status;
use coracle_common::history::{History, NODE, PERIODS, Route, namespace_key};
use coracle_common::routes;
use coracle_http::server::respond;
use coracle_storage::objects::{Meta, Metadata};
use http::{Response, StatusCode};

use super::fan_out::fan_out;
use crate::ApiServer;
use crate::routing::query::Query;

/// The most `object` parameters of one request.
const OBJECTS_MAX: usize = 64;

/// Responds to an authorized request for the history of namespaces or of nodes.
pub(crate) async fn answer(server: &ApiServer, route: Route<'_>, query: &Query<'_>) -> Result<Response<Body>, Status> {
    let mut selection = selection(query)?;
    // The names of the namespaces by their keys. What a node reports under another key belongs to a deleted one.
    let mut namespaces = BTreeMap::new();
    let node = match route {
        Route::Nodes(node) => {
            selection.push_str("&namespace=");
            namespaces.insert(String::new(), String::new());
            node
        }
        Route::Namespaces(wanted) => {
            for Meta { name, uid, .. } in identities(server, "namespaces", wanted)? {
                if name == wanted {
                    let _ = write!(selection, "&namespace={}", query_escape(namespace_key(&uid)));
                }
                namespaces.insert(namespace_key(&uid).to_owned(), name);
            }
            ""
        }
    };
    let nodes = identities(server, "nodes", node)?.into_iter().map(|node| node.name).collect();
    let mut merged = History::default();
    let receive = |node: &str, reported: History| merge(&mut merged, node, &reported, &namespaces);
    let missing = fan_out(server, nodes, routes::NODE_HISTORY, &selection, receive).await;
    merged.missing_nodes = missing.len();
    let json = serde_json::to_vec(&merged).map_err(Status::internal)?;
    Ok(respond(StatusCode::OK, "application/json", json.into()))
}

/// The checked parameters that are passed on to the nodes.
fn selection(query: &Query<'_>) -> Result<String, Status> {
    let periods = query.get("periods").map_or(Ok(PERIODS), |text| {
        let periods = text.parse().ok().filter(|periods| (1..=PERIODS).contains(periods));
        periods.ok_or_else(|| Status::bad_request(format!("periods {text:?}: expected a number from 1 to {PERIODS}")))
    })?;
    let count = query.all("object").count();
    if count > OBJECTS_MAX {
        return Err(Status::bad_request(format!("object is given {count} times: expected at most {OBJECTS_MAX}")));
    }
    let mut selection = format!("periods={periods}");
    for object in query.all("object") {
        let _ = write!(selection, "&object={}", query_escape(object));
    }
    Ok(selection)
}

/// The object with this name, or all without one.
fn identities(server: &ApiServer, plural: &str, name: &str) -> Result<Vec<Meta>, Status> {
    let objects = server.authorizer().objects();
    if name.is_empty() {
        let all = objects.scan("", plural, "").project(|object: Metadata| Some(object.metadata));
        return Ok(all.map_err(Status::internal)?.skip_unreadable());
    }
    let found: Option<Metadata> = objects.get("", plural, "", name).map_err(Status::internal)?;
    Ok(vec![found.ok_or_else(|| Status::not_found("", plural, name))?.metadata])
}

fn merge(merged: &mut History, node: &str, reported: &History, namespaces: &BTreeMap<String, String>) {
    merged.is_truncated |= reported.is_truncated;
    let own = format!("{NODE}/{node}");
    for (key, objects) in &reported.series {
        let Some(namespace) = namespaces.get(key) else { continue };
        for (object, series) in objects {
            // A node cannot report the figures of another.
            let object = if namespace.is_empty() { &own } else { object };
            for (period, figures) in series.range(..PERIODS) {
                merged.add(namespace, object, *period, figures);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_add_up_under_the_name_of_the_present_namespace_only() {
        let web = json!({"Deployment/web": {"3": {"restarts": 1}}});
        let series = json!({"present": web, "deleted": web, "": {"Node": {"3": {"restarts": 2}}}});
        let reported: History = serde_json::from_value(json!({"series": series})).unwrap();
        let mut merged = History::default();
        for node in ["a", "b"] {
            merge(&mut merged, node, &reported, &BTreeMap::from([("present".to_owned(), "shop".to_owned())]));
        }
        assert_eq!(json!(merged.series), json!({"shop": {"Deployment/web": {"3": {"restarts": 2}}}}));
    }

    #[test]
    fn parameters_are_checked_and_cannot_add_others() {
        let selected = |query| selection(&Query::parse(Some(query))).map_err(|status| status.code());
        assert_eq!(
            selected("object=a%26namespace%3Db&namespace=c"),
            Ok("periods=288&object=a%26namespace%3Db".to_owned())
        );
        assert_eq!(selected("periods=0"), Err(400));
        assert_eq!(selected("periods=289"), Err(400));
    }
}
