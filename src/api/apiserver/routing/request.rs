//! The fixed URL grammar: what a request is about, as upstream's `RequestInfo`.

use super::query::Query;
use crate::reading::pod_network;
use coracle_apimachinery::field_selector::FieldSelector;
use coracle_apimachinery::names;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::status::Status;
use coracle_auth::{Attributes, UserInfo};
use coracle_common::cluster_images::{self, Route};
use coracle_common::deleted_pods;
use coracle_common::evidence;
use coracle_common::history;
use coracle_storage::heavy;
use http::Method;

/// What a request asks for. Borrowed from the decoded path and the query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo<'a> {
    pub is_resource: bool,
    pub path: &'a str,
    /// create, get, list, watch, update, patch, delete, deletecollection; for other paths the lower-case method.
    pub verb: &'a str,
    pub group: &'a str,
    pub version: &'a str,
    pub namespace: &'a str,
    /// Whether the path names a namespace as an object (`/api/v1/namespaces/NAME`), not something in it.
    pub is_namespace: bool,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub name: String,
    /// What follows the subresource, without a leading slash (proxies).
    pub rest: &'a str,
    /// Whether a rest is there at all: `/proxy` and `/proxy/` differ.
    pub has_rest: bool,
    /// The `fieldSelector` of a list, watch or deletecollection; the node authorizer judges by it.
    pub field_selector: String,
    /// Their `labelSelector`.
    pub label_selector: String,
    /// A list or watch in the view of [`pod_network`].
    pub is_network_view: bool,
    /// A request of the registry's protocol, which is authorized as one for a resource.
    pub is_image: bool,
    /// A request for [`evidence`], which is authorized as a list of pods.
    pub is_evidence: bool,
    /// The [test of a pod's port](evidence::port), which is authorized as `get` of `pods/proxy`.
    pub is_port_test: bool,
    /// A request for the logs of deleted pods, which is authorized as `get` or `delete` of `pods/log`.
    pub deleted_pods: Option<deleted_pods::Route<'a>>,
    /// A request for the [`history`], which is authorized as one for `metrics.k8s.io`.
    pub history: Option<history::Route<'a>>,
}

fn lower(method: &Method) -> &'static str {
    match *method {
        Method::GET => "get",
        Method::POST => "post",
        Method::PUT => "put",
        Method::DELETE => "delete",
        Method::PATCH => "patch",
        Method::HEAD => "head",
        Method::OPTIONS => "options",
        Method::CONNECT => "connect",
        Method::TRACE => "trace",
        _ => "",
    }
}

/// The next segment and what follows its slash.
fn segment(path: &str) -> (&str, Option<&str>) {
    match path.split_once('/') {
        Some((head, rest)) => (head, Some(rest)),
        None => (path, None),
    }
}

/// Whether the rest of a list's options is understood; upstream takes the name out of a selector only then.
fn reads_as_options(query: &Query<'_>) -> bool {
    query.int("limit").is_ok()
        && query.int("timeoutSeconds").is_ok()
        && query.get("labelSelector").is_none_or(|text| heavy::parse(text, Selector::parse).is_ok())
}

impl<'a> RequestInfo<'a> {
    /// Reads method, decoded path and query.
    ///
    /// # Errors
    /// The text of a `watch/` or `proxy/` prefix with nothing behind it.
    pub fn new(method: &Method, path: &'a str, query: &Query<'_>) -> Result<RequestInfo<'a>, String> {
        let mut info = RequestInfo { path, verb: lower(method), ..RequestInfo::default() };
        if let Some(route) = Route::parse(path) {
            return Ok(Self::of_image(method, path, route));
        }
        if let Some(info) = Self::of_evidence(method, path).or_else(|| Self::of_port_test(method, path)) {
            return Ok(info);
        }
        if let Some(route) = deleted_pods::Route::parse(path)
            && (method == Method::GET || (method == Method::DELETE && !route.is_log))
        {
            return Ok(Self::of_deleted_pods(method, path, route));
        }
        if let Some(route) = history::Route::parse(path).filter(|_| method == Method::GET) {
            return Ok(Self::of_history(path, route));
        }
        let trimmed = path.trim_matches('/');
        let (prefix, Some(rest)) = segment(trimmed) else { return Ok(info) };
        let (group, rest) = match prefix {
            "api" => ("", rest),
            "apis" => match segment(rest) {
                (group, Some(rest)) => (group, rest),
                _ => return Ok(info),
            },
            _ => return Ok(info),
        };
        let (version, Some(mut rest)) = segment(rest) else { return Ok(info) };
        (info.is_resource, info.group, info.version) = (true, group, version);
        info.verb = match *method {
            Method::POST => "create",
            Method::GET | Method::HEAD => "get",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        let mut prefixed = false;
        if let (special @ ("watch" | "proxy"), after) = segment(rest) {
            rest = after.ok_or_else(|| format!("unable to determine kind and namespace from url, {path}"))?;
            (info.verb, prefixed) = (special, true);
        }
        if let ("namespaces", Some(after)) = segment(rest) {
            let (namespace, after) = segment(after);
            info.namespace = namespace;
            match after.filter(|a| !matches!(segment(a).0, "status" | "finalize")) {
                Some(after) => rest = after,
                None => info.is_namespace = true,
            }
        }
        let (resource, after) = segment(rest);
        info.resource = resource;
        if let Some(after) = after {
            let (name, after) = segment(after);
            info.name = name.to_owned();
            if let Some(after) = after.filter(|_| info.verb != "proxy") {
                let (subresource, after) = segment(after);
                info.subresource = subresource;
                // The trailing slash is part of a proxied path.
                info.has_rest = after.is_some() || path.ends_with('/');
                info.rest = match after {
                    // `after` lies in `trimmed`, which lost the slashes at the end of `path`.
                    Some(after) => {
                        &path[path.len() - path.trim_start_matches('/').len() + trimmed.len() - after.len()..]
                    }
                    None => "",
                };
            }
        }
        // Selectors do not count where the path says the verb: not every such path checks them.
        if !prefixed {
            info.select(query);
        }
        Ok(info)
    }

    fn of_image(method: &Method, path: &'a str, route: Route<'a>) -> RequestInfo<'a> {
        RequestInfo {
            is_resource: true,
            is_image: true,
            path,
            verb: route.verb(method),
            group: cluster_images::GROUP,
            version: "v1",
            resource: cluster_images::RESOURCE,
            namespace: route.namespace,
            name: route.repository.to_owned(),
            ..RequestInfo::default()
        }
    }

    fn of_evidence(method: &Method, path: &'a str) -> Option<RequestInfo<'a>> {
        let rest = path.strip_prefix(evidence::PATH)?;
        let namespace = if rest.is_empty() { rest } else { rest.strip_prefix('/')? };
        (method == Method::GET).then(|| RequestInfo {
            is_resource: true,
            is_evidence: true,
            path,
            verb: "list",
            version: "v1",
            resource: "pods",
            namespace,
            ..RequestInfo::default()
        })
    }

    fn of_port_test(method: &Method, path: &'a str) -> Option<RequestInfo<'a>> {
        let (namespace, target) = path.strip_prefix(evidence::port::PATH)?.strip_prefix('/')?.split_once('/')?;
        (method == Method::GET && !namespace.is_empty() && !target.contains('/')).then(|| RequestInfo {
            is_resource: true,
            is_port_test: true,
            path,
            verb: "get",
            version: "v1",
            resource: "pods",
            subresource: "proxy",
            namespace,
            name: target.to_owned(),
            ..RequestInfo::default()
        })
    }

    fn of_deleted_pods(method: &Method, path: &'a str, route: deleted_pods::Route<'a>) -> RequestInfo<'a> {
        RequestInfo {
            is_resource: true,
            deleted_pods: Some(route),
            path,
            verb: lower(method),
            version: "v1",
            resource: "pods",
            subresource: "log",
            namespace: route.namespace,
            name: route.pod.to_owned(),
            ..RequestInfo::default()
        }
    }

    fn of_history(path: &'a str, route: history::Route<'a>) -> RequestInfo<'a> {
        let (resource, namespace, name) = match route {
            history::Route::Namespaces(namespace) => ("pods", namespace, ""),
            history::Route::Nodes(name) => ("nodes", "", name),
        };
        RequestInfo {
            is_resource: true,
            history: Some(route),
            path,
            verb: if name.is_empty() { "list" } else { "get" },
            group: "metrics.k8s.io",
            version: "v1beta1",
            resource,
            namespace,
            name: name.to_owned(),
            ..RequestInfo::default()
        }
    }

    /// What depends on the query: list or watch, and the name in a field selector.
    fn select(&mut self, query: &Query<'_>) {
        if self.name.is_empty() && self.verb == "get" {
            self.verb = if query.bool("watch") { "watch" } else { "list" };
            self.is_network_view = (self.group, self.resource, self.subresource) == ("", "pods", "")
                && query.get("view") == Some(pod_network::NAME);
            let selector = query.get("fieldSelector").and_then(|text| heavy::parse(text, FieldSelector::parse).ok());
            if let Some(name) = selector.as_ref().and_then(|selector| selector.exact("metadata.name"))
                && names::path_segment(name, false).is_empty()
                && reads_as_options(query)
            {
                self.name = name.to_owned();
            }
        }
        if self.name.is_empty() && self.verb == "delete" {
            self.verb = "deletecollection";
        }
        if matches!(self.verb, "list" | "watch" | "deletecollection") {
            self.field_selector = query.get("fieldSelector").unwrap_or_default().to_owned();
            self.label_selector = query.get("labelSelector").unwrap_or_default().to_owned();
        }
    }

    /// The question for the authorizer.
    pub fn attributes(&self) -> Attributes<'_> {
        Attributes {
            verb: self.verb,
            group: self.group,
            version: self.version,
            resource: self.resource,
            subresource: if self.is_network_view { pod_network::NAME } else { self.subresource },
            name: &self.name,
            namespace: self.namespace,
            path: self.path,
            is_resource: self.is_resource,
            field_selector: &self.field_selector,
            label_selector: &self.label_selector,
        }
    }

    /// Whether it requests evidence, the test of a port, history or the logs of deleted pods. It names a resource only to be authorized.
    pub fn is_diagnostic(&self) -> bool {
        self.is_evidence || self.is_port_test || self.history.is_some() || self.deleted_pods.is_some()
    }

    /// Whether it becomes a connection to a pod, node or service that lasts as long as the caller likes, or the transfer of an image,
    /// which the registry limits itself.
    pub fn stays_open(&self) -> bool {
        if let Some(route) = self.deleted_pods {
            return route.is_log;
        }
        self.is_image
            || self.verb == "proxy"
            || matches!(self.subresource, "attach" | "exec" | "log" | "portforward" | "proxy")
    }

    /// The 403 that refuses this request to a user; `reason` is the authorizer's.
    pub fn forbidden(&self, user: &UserInfo, reason: &str) -> Status {
        Status::forbidden_message(
            self.group,
            self.resource,
            &self.name,
            self.attributes().forbidden_message(user, reason),
        )
    }

    /// Whether it has no time limit: watches, and what upstream's `--long-running-request-regexp` takes in.
    pub fn is_long_running(&self) -> bool {
        self.verb == "watch" || self.stays_open()
    }

    /// Whether it is a resource request that changes nothing.
    pub fn is_read_only(&self) -> bool {
        matches!(self.verb, "get" | "list" | "watch" | "head" | "options")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(method: Method, url: &'static str) -> RequestInfo<'static> {
        let (path, query) = url.split_once('?').map_or((url, None), |(p, q)| (p, Some(q)));
        RequestInfo::new(&method, path, &Query::parse(query)).unwrap()
    }

    /// `request_table.txt` holds the results of upstream's function; `tests/generators/request_table.go` writes it.
    #[test]
    fn urls_mean_what_they_mean_upstream() {
        for line in include_str!("request_table.txt").lines() {
            // A decoded selector may hold blanks.
            let [url, methods, verbs, expected] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
            let path = crate::routing::query::decode(path, false).unwrap();
            for (method, verb) in methods.split(',').zip(verbs.split(',')) {
                let found = match RequestInfo::new(&method.parse().unwrap(), &path, &Query::parse(query)) {
                    Err(_) => (String::new(), "error".to_owned()),
                    Ok(i) if !i.is_resource => (i.verb.to_owned(), "path".to_owned()),
                    Ok(i) => {
                        let name = &*i.name;
                        let parts =
                            [i.group, i.version, i.namespace, i.resource, i.subresource, name, &i.field_selector];
                        (i.verb.to_owned(), parts.join("|"))
                    }
                };
                assert_eq!((&*found.0, &*found.1), (verb, expected), "{method} {url}");
            }
        }
    }

    #[test]
    fn long_running_requests_are_known_by_their_url() {
        for url in [
            "/api/v1/pods?watch=true",
            "/api/v1/pods?limit=1&watch=1",
            "/api/v1/watch/pods",
            "/api/v1/namespaces/a/pods/p/exec?command=x",
            "/api/v1/namespaces/a/pods/p/log?follow=true",
            "/api/v1/namespaces/a/services/s/proxy/x/y",
            "/api/v1/nodes/n/proxy/metrics",
        ] {
            assert!(info(Method::GET, url).is_long_running(), "{url}");
        }
        for url in [
            "/api/v1/pods?watch=false",
            "/api/v1/namespaces/a/pods/exec",
            "/apis/apps/v1/deployments",
            "/",
            "/api/v1/namespaces/log/pods",
        ] {
            assert!(!info(Method::GET, url).is_long_running(), "{url}");
        }
        assert!(!info(Method::DELETE, "/api/v1/pods?watch=true").is_long_running());
    }

    #[test]
    fn proxied_paths_keep_their_slashes() {
        let i = info(Method::GET, "/api/v1/namespaces/d/services/http:web:80/proxy/a//b/");
        assert_eq!((&*i.name, i.subresource, i.rest, i.has_rest), ("http:web:80", "proxy", "a//b/", true));
        let i = info(Method::GET, "/api/v1/namespaces/d/pods/p/proxy/");
        assert_eq!((i.subresource, i.rest, i.has_rest), ("proxy", "", true));
        let i = info(Method::GET, "/api/v1/namespaces/d/pods/p/proxy");
        assert_eq!((i.rest, i.has_rest), ("", false));
    }
}
