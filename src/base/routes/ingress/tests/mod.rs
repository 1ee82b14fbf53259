//! Compiles Ingresses and looks requests up in the result, as the table's documentation tells the proxy to.

mod annotations;
mod certificates;
mod changes;
mod chart;
mod hosts;
mod matching;
mod middleware;
mod routers;
mod spec;
mod transport;

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::regexp::Steps;
use serde_json::{Value, json};

use super::annotations::{NGINX, TRAEFIK};
use crate::condition::{Condition, Subject};
use crate::filter::Filter;
use crate::table::{Host, Name, PathMatch, Route, Site, Target};
use crate::{Compiled, Kind, Objects, Options};

/// A cluster in which each object is younger than the previous one, and every backend exists.
#[derive(Default)]
struct Cluster {
    objects: Objects,
    clock: u32,
}

impl Cluster {
    /// `name` is `NAME` or `NAMESPACE/NAME`. An object that is replaced keeps its age.
    fn put(&mut self, kind: Kind, name: &str, mut object: Value) -> &mut Self {
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        self.clock += 1;
        let created = match self.objects.get(kind, &Name::new(namespace, name)) {
            Some(old) => old["metadata"]["creationTimestamp"].clone(),
            None => json!(format!("2030-01-01T00:00:00.{:06}Z", self.clock)),
        };
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["name"] = json!(name);
        object["metadata"]["creationTimestamp"] = created;
        self.objects.insert(kind, Arc::new(object));
        self
    }

    fn ingress(&mut self, name: &str, ingress: Ingress) -> &mut Self {
        let namespace = name.split_once('/').unwrap().0;
        for service in &ingress.services {
            if self.objects.get(Kind::Service, &Name::new(namespace, service)).is_none() {
                let spec = json!({"spec": {"ports": [{"name": "http", "port": 80}]}});
                self.put(Kind::Service, &format!("{namespace}/{service}"), spec);
            }
        }
        self.put(Kind::Ingress, name, ingress.object)
    }

    fn secret(&mut self, name: &str, data: &[(&str, &str)]) -> &mut Self {
        let data: serde_json::Map<_, _> =
            data.iter().map(|(key, value)| (key.to_string(), json!(BASE64_STANDARD.encode(value)))).collect();
        self.put(Kind::Secret, name, json!({"data": data}))
    }

    fn certificate(&mut self, name: &str, host: &str) -> &mut Self {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        self.secret(name, &[("tls.crt", &made.cert.pem()), ("tls.key", &made.signing_key.serialize_pem())])
    }

    /// Compiles from only the objects and keys that routes name, as a node does.
    fn compile(&self) -> Served {
        let references = crate::References::of(&self.objects);
        let mut objects = self.objects.clone();
        let mut excerpts = crate::Excerpts::default();
        for origin in
            objects.origins().iter().filter(|it| matches!(it.kind, Kind::Secret | Kind::ConfigMap | Kind::Service))
        {
            let mut object = self.objects.get(origin.kind, &origin.name).unwrap().clone();
            object["data"] = references.data_in_use(origin, &object);
            let object = references.contains(origin).then_some(object);
            if origin.kind == Kind::Service {
                objects.set(origin, object.as_ref());
                continue;
            }
            for (origin, state) in excerpts.follow(&objects, &references, origin.clone(), object).states {
                objects.set(&origin, state.as_ref());
            }
        }
        Served(crate::compile(&objects, &Options::default()))
    }
}

#[derive(Clone)]
struct Ingress {
    object: Value,
    services: Vec<String>,
}

/// An Ingress with one rule, `HOST/PATH=SERVICE`, of type Prefix.
fn rule(text: &str) -> Ingress {
    empty().and("Prefix", text)
}

fn empty() -> Ingress {
    Ingress { object: json!({"spec": {"rules": [], "tls": []}}), services: Vec::new() }
}

impl Ingress {
    fn backend(&mut self, service: &str) -> Value {
        self.services.push(service.to_owned());
        json!({"service": {"name": service, "port": {"number": 80}}})
    }

    fn and(mut self, path_type: &str, text: &str) -> Self {
        let (url, service) = text.rsplit_once('=').unwrap();
        let (host, path) = url.split_at(url.find('/').unwrap());
        let path = json!({"path": path, "pathType": path_type, "backend": self.backend(service)});
        self.object["spec"]["rules"].as_array_mut().unwrap().push(json!({"host": host, "http": {"paths": [path]}}));
        self
    }

    fn default_backend(mut self, service: &str) -> Self {
        self.object["spec"]["defaultBackend"] = self.backend(service);
        self
    }

    fn class(mut self, class: &str) -> Self {
        self.object["spec"]["ingressClassName"] = json!(class);
        self
    }

    fn tls(mut self, secret: &str, hosts: &[&str]) -> Self {
        self.object["spec"]["tls"].as_array_mut().unwrap().push(json!({"secretName": secret, "hosts": hosts}));
        self
    }

    fn annotate(mut self, key: &str, value: &str) -> Self {
        self.object["metadata"]["annotations"][key] = json!(value);
        self
    }

    fn nginx(self, name: &str, value: &str) -> Self {
        self.annotate(&format!("{NGINX}{name}"), value)
    }

    fn traefik(self, name: &str, value: &str) -> Self {
        self.annotate(&format!("{TRAEFIK}{name}"), value)
    }
}

struct Served(Compiled);

impl Served {
    fn site(&self, port: u16, host: &str) -> Option<&Site> {
        let sites = &self.0.table.ports.get(&port)?.sites;
        Host::of_ingress(host).covering().iter().find_map(|name| sites.iter().find(|site| site.host == *name))
    }

    /// `url` is `[https://]HOST/PATH`.
    fn find(&self, url: &str) -> Option<&Route> {
        let (port, url) = url.strip_prefix("https://").map_or((80, url), |rest| (443, rest));
        let (host, path) = url.split_at(url.find('/').unwrap());
        let site = self.site(port, host)?;
        let names = Host::of_ingress(host).covering();
        let hosts = names.iter().filter_map(|name| site.hosts.iter().find(|it| it.host == *name));
        let request = http::Request::get(path).body(()).ok().map(|request| request.into_parts().0);
        let subject = Subject { host, path, request: request.as_ref(), ..Subject::default() };
        let holds = |it: &Condition| it.holds(&subject, &mut Steps::new(u64::MAX)).unwrap();
        let mut rules =
            hosts.flat_map(|it| &it.rules).filter(|rule| rule.matches.condition.as_deref().is_none_or(holds));
        let found = rules.find(|rule| match &rule.matches.path {
            PathMatch::Any => true,
            PathMatch::Exact(exact) => path == exact,
            PathMatch::Segments(start) => path == start || path.starts_with(&format!("{start}/")),
            PathMatch::Characters(start) => path.starts_with(start),
            PathMatch::AnyCase(start) => path.to_ascii_lowercase().starts_with(start),
            PathMatch::Regex(pattern) => pattern.0.is_match(path, &mut Steps::new(u64::MAX)).unwrap(),
        });
        found.map(|rule| &*rule.route)
    }

    fn route(&self, url: &str) -> &Route {
        self.find(url).unwrap_or_else(|| panic!("no route for {url}"))
    }

    /// The name of the Service, or the status of the proxy's own response.
    fn outcome(&self, url: &str) -> String {
        let Some(route) = self.find(url) else { return "404".to_owned() };
        let own = route.filters.iter().find_map(|filter| match filter {
            Filter::Respond(status) => Some(status),
            Filter::Redirect(redirect) if !url.starts_with("https://") => Some(&redirect.status),
            _ => None,
        });
        own.map(|status| status.as_str().to_owned()).unwrap_or_else(|| {
            match route.backends[0].target.as_ref().unwrap() {
                Target::Service { service, .. } => service.name.clone(),
                Target::External { host, port } => format!("{host}:{port}"),
            }
        })
    }

    #[track_caller]
    fn expect(&self, cases: &[(&str, &str)]) {
        for (url, expected) in cases {
            assert_eq!(self.outcome(url), *expected, "{url}; {:?}", self.0.reports);
        }
    }

    /// The Secrets of a host's certificates.
    fn secrets(&self, host: &str) -> Vec<String> {
        self.site(443, host).unwrap().certificates.iter().map(|it| it.secret.to_string()).collect()
    }

    /// The problems of an object as `REASON: MESSAGE`, one on each line.
    fn problems(&self, name: &str) -> String {
        let (_, report) = self.0.reports.iter().find(|(origin, _)| origin.name.to_string() == name).unwrap();
        report.problems.iter().map(|problem| format!("{}: {}\n", problem.reason, problem.message)).collect()
    }

    #[track_caller]
    fn expect_problem(&self, name: &str, parts: &[&str]) {
        let problems = self.problems(name);
        assert!(parts.iter().all(|part| problems.contains(part)), "{parts:?} are not in {problems:?}");
    }
}

/// Compiles `ingress` as `a/web`.
fn compile(ingress: Ingress) -> Served {
    Cluster::default().ingress("a/web", ingress).compile()
}
