//! What Coracle stores of k3s's objects. The check and the migration read the same stream.
//!
//! Objects move as they are, with the defaults that an upgrade of Kubernetes would add. The exceptions:
//!
//! | module | what it holds |
//! | --- | --- |
//! | `packaged` | k3s's add-ons and records, and the objects of users' manifests |
//! | `hosts` | the administrator's entries in CoreDNS's `NodeHosts` |
//! | `traefik` | Traefik's release, and what namespaces share |
//! | `charts` | HelmCharts and their Jobs |
//! | `marks` | the annotations of `kube-system`, Nodes and volumes |

mod charts;
mod hosts;
mod marks;
mod packaged;
mod traefik;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, NODES};
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::{names, time};
use coracle_apiserver::encoding::codec;
use coracle_apiserver::kinds::resources::Resource as Row;
use coracle_schema::decode::FieldValidation;
use coracle_storage::object::meta;
use coracle_strategy::built_in::Component;
use serde_json::Value;

pub use self::marks::finish;
use crate::report::Report;
use crate::source::kinds::{self, Form, K3S_GROUP, Kind};
use crate::source::pages::Pages;
use crate::source::{Source, SourceError};

pub(crate) const KEEP_COREDNS: &str = "keep CoreDNS: create coredns.yaml.skip in k3s's server/manifests";
const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// An object in the version in which it will be stored.
#[derive(Debug)]
pub struct Converted {
    pub resource: Arc<Resource>,
    pub object: Value,
}

/// The stream of converted objects. Namespaces and definitions come first.
pub struct Reader {
    source: Source,
    kinds: std::vec::IntoIter<Kind>,
    current: Option<(Kind, Pages)>,
    disabled: BTreeSet<String>,
    hosts: hosts::Hosts,
    marks: marks::Marks,
    traefik: traefik::Traefik,
    charts: charts::Charts,
    /// The uids of the objects that stay behind.
    dropped: HashSet<String>,
    /// The Services in `kube-system` whose endpoints do.
    detached: HashSet<String>,
    findings: Report,
}

/// What becomes of an object that does not simply move.
enum Fate {
    Drop,
    /// A Deployment gives way to that of a built-in component.
    Replace(&'static Component),
    /// A Service moves without its endpoints.
    Detach,
}

/// An object with the name of its resource, as in `deployments.apps`.
struct Subject<'a> {
    resource: &'a str,
    object: &'a mut Value,
}

impl Reader {
    /// Reads what the conversion of other objects depends on. `disabled` has k3s's names of the components that Coracle will not
    /// run; their objects move like any others.
    ///
    /// # Errors
    /// A request failed.
    pub async fn new(source: &Source, disabled: &BTreeSet<String>) -> Result<Reader, SourceError> {
        let (kinds, mut findings) = (Box::pin(kinds::discover(source)).await?, Report::default());
        let nodes = source.list(&NODES.collection("")).await?;
        findings.differs("events", "Events", "are not moved", "");
        let hosts = match disabled.contains("coredns") {
            true => hosts::Hosts::default(),
            false => hosts::Hosts::read(source, &nodes, &mut findings).await?,
        };
        let has_proxy = !disabled.contains("traefik");
        Ok(Reader {
            disabled: disabled.clone(),
            hosts,
            marks: marks::Marks::read(source, &nodes).await?,
            traefik: Box::pin(traefik::Traefik::read(source, &kinds, &nodes, has_proxy, &mut findings)).await?,
            charts: charts::Charts::read(source, &nodes).await?,
            source: source.clone(),
            kinds: kinds.into_iter(),
            current: None,
            dropped: HashSet::new(),
            detached: HashSet::new(),
            findings,
        })
    }

    /// What cannot be read or converted is left out, and blocks in [`Reader::report`].
    ///
    /// # Errors
    /// The cluster is unreachable.
    pub async fn next(&mut self) -> Result<Option<Converted>, SourceError> {
        loop {
            let Some((kind, pages)) = &mut self.current else {
                let Some(kind) = self.kinds.next() else {
                    return Ok(self
                        .hosts
                        .finish()
                        .map(|object| Converted { resource: Arc::new(CONFIG_MAPS.clone()), object }));
                };
                self.current = Some((kind.clone(), Pages::of(&self.source, &kind.path())));
                continue;
            };
            let kind = kind.clone();
            match pages.next().await {
                Ok(Some(object)) => {
                    if let Some(converted) = self.convert(&kind, object) {
                        return Ok(Some(converted));
                    }
                }
                Ok(None) => self.current = None,
                Err(error) => {
                    let remedy = match error.code() {
                        None => return Err(error),
                        Some(403) => "use the kubeconfig of an administrator",
                        Some(_) => "make `kubectl get` work for this kind; a conversion webhook may be down",
                    };
                    self.findings.blocks("unreadable-kind", &kind.resource, explain(&error), remedy);
                }
            }
        }
    }

    /// Adds the findings about the objects that were read.
    pub fn report(&self, report: &mut Report) {
        for item in self.findings.items() {
            report.add(item.verdict, item.code, &item.subject, &item.text, &item.remedy);
        }
    }

    fn convert(&mut self, kind: &Kind, mut object: Value) -> Option<Converted> {
        let (mut resource, name) = (kind.resource.clone(), kind.resource.to_string());
        let mut subject = Subject { resource: &name, object: &mut object };
        self.adjust(&mut subject)?;
        match kind.form {
            Form::Custom => {}
            Form::BuiltIn(row) => {
                object = self.decode(row, &resource.version, object)?;
                if resource.version != row.storage_version {
                    Arc::make_mut(&mut resource).version.clone_from(&row.storage_version);
                }
            }
            Form::Unsupported => {
                let why = format!("Coracle does not serve this kind in {}", resource.api_version());
                let remedy = "delete these objects, or upgrade k3s to a version in which the kind is stable";
                self.findings.blocks("unsupported-kind", describe(&object), why, remedy);
                return None;
            }
        }
        Some(Converted { resource, object })
    }

    /// None if the object stays behind.
    fn adjust(&mut self, subject: &mut Subject<'_>) -> Option<()> {
        let fate = self.is_derived_from_dropped(subject).then_some(Fate::Drop);
        let fate = fate
            .or_else(|| packaged::convert(subject, &self.disabled, &mut self.findings))
            .or_else(|| self.traefik.convert(subject, &mut self.findings))
            .or_else(|| self.charts.convert(subject, &mut self.findings));
        if fate.is_some() && subject.resource == "services" && subject.is_system() {
            self.detached.insert(subject.name().to_owned());
        }
        if matches!(fate, Some(Fate::Drop | Fate::Replace(_))) {
            self.dropped.insert(meta(subject.object, "uid").to_owned());
        }
        match fate {
            Some(Fate::Drop) => return None,
            Some(Fate::Replace(component)) => {
                let text = "gives way to the built-in component, and has no pods afterwards";
                self.findings.differs("built-in-component", describe(subject.object), text, "");
                *subject.object = created(component.deployment());
                subject.object["metadata"]["generation"] = 1.into();
            }
            Some(Fate::Detach) | None => {}
        }
        // The garbage collector would delete the object.
        if let Some(Value::Array(owners)) = subject.object.pointer_mut("/metadata/ownerReferences") {
            owners
                .retain(|it| !self.dropped.contains(text(it, "uid")) && !text(it, "apiVersion").starts_with(K3S_GROUP));
        }
        if subject.resource == DEFINITIONS {
            self.note_stored_version(subject.object);
        }
        self.hosts.convert(subject);
        self.marks.add(subject, &mut self.findings);
        Some(())
    }

    fn is_derived_from_dropped(&self, subject: &Subject<'_>) -> bool {
        match subject.resource {
            "pods" | "replicasets.apps" | "controllerrevisions.apps" => {
                controller(subject.object).is_some_and(|owner| self.dropped.contains(text(owner, "uid")))
            }
            "endpoints" => subject.is_system() && self.detached.contains(subject.name()),
            "endpointslices.discovery.k8s.io" => {
                subject.is_system() && self.detached.contains(subject.label("kubernetes.io/service-name"))
            }
            _ => false,
        }
    }

    /// Custom resources are stored in the version in which they were read.
    fn note_stored_version(&mut self, definition: &mut Value) {
        let Some(version) = kinds::readable_version(definition).map(Value::from) else {
            let why = "serves no version, so its objects cannot be read";
            return self.findings.blocks("unreadable-kind", describe(definition), why, "serve a version, or delete it");
        };
        if let Some(Value::Array(stored)) = definition.pointer_mut("/status/storedVersions")
            && !stored.contains(&version)
        {
            stored.push(version);
        }
    }

    /// What the API server does with the body of a request before admission.
    fn decode(&mut self, row: &Row, version: &str, object: Value) -> Option<Value> {
        let (kind, subject) = (row.in_version(version), describe(&object));
        let decoded =
            codec::decode(kind, object.to_string().as_bytes(), codec::BodyFormat::Json, FieldValidation::Warn);
        let codec::Decoded { mut value, warnings } = decoded
            .inspect_err(|error| self.findings.blocks("undecodable", &subject, error, "correct or delete the object"))
            .ok()?;
        if !warnings.is_empty() {
            let text = format!("loses what this version of Kubernetes does not have: {}", warnings.join(", "));
            self.findings.differs("unknown-fields", subject, text, "");
        }
        codec::default(kind, &mut value);
        codec::to_storage(row, version, &mut value);
        Some(value)
    }
}

impl Subject<'_> {
    fn name(&self) -> &str {
        meta(self.object, "name")
    }

    fn is_system(&self) -> bool {
        meta(self.object, "namespace") == NAMESPACE
    }

    fn label(&self, key: &str) -> &str {
        text(&self.object["metadata"]["labels"], key)
    }

    fn annotation(&self, key: &str) -> &str {
        text(&self.object["metadata"]["annotations"], key)
    }

    /// A value that the administrator has set in k3s stays.
    fn annotate(&mut self, key: &str, value: &str) {
        let entry = &mut self.object["metadata"]["annotations"][key];
        if entry.is_null() {
            *entry = value.into();
        }
    }

    /// The namespace and name of the Addon or HelmChart for which a controller of k3s has applied the object.
    fn applied_for(&self, api_version: &str, kind: &str) -> Option<(&str, &str)> {
        let owner = |field: &str| self.annotation(&format!("objectset.rio.cattle.io/owner-{field}"));
        (owner("gvk").split_once(", Kind=") == Some((api_version, kind))).then(|| (owner("namespace"), owner("name")))
    }
}

/// As in `Pod shop/web`.
pub(crate) fn describe(object: &Value) -> String {
    let (kind, name) = (text(object, "kind"), meta(object, "name"));
    match meta(object, "namespace") {
        "" => format!("{kind} {name}"),
        namespace => format!("{kind} {namespace}/{name}"),
    }
}

pub(crate) fn controller(object: &Value) -> Option<&Value> {
    items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true)
}

/// A new object of `kube-system`.
fn created(mut object: Value) -> Value {
    let metadata = &mut object["metadata"];
    metadata["namespace"] = NAMESPACE.into();
    metadata["uid"] = names::uuid().into();
    metadata["creationTimestamp"] = time::now().into();
    object
}
