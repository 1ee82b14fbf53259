//! The API server's validation and limits, without admission: webhooks and policies have admitted these objects already.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{text, text_at};
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::status::Status;
use coracle_apiserver::definitions::bundled;
use coracle_apiserver::encoding::codec;
use coracle_apiserver::footprint::{self, OVERRIDES, Scale, TOTAL_KEY, Weight};
use coracle_apiserver::kinds::resources::Resource;
use coracle_apiserver::routing::{call::Call, query::Query, request::RequestInfo};
use coracle_apiserver::writing::bounds::{self, Headroom};
use coracle_apiserver::writing::{metadata, prepare};
use coracle_apiserver::{ApiServer, Parts};
use coracle_auth::{Authorizer, Identity};
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::{Log, LogError, StoreHandle};
use coracle_store::{Command, Op, Options, Response, Store, StoreError, Txn, Writer};
use coracle_strategy::service::allocation::ServiceNetwork;
use futures::future::BoxFuture;
use ipnet::IpNet;
use serde_json::Value;

use super::{controller, describe, kind_of, name_of};
use crate::report::{Report, Verdict};
use crate::switch::machines::is_server;

const DEFINITION: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");

/// An API server whose store has only what validation reads.
pub(super) struct Validator {
    server: ApiServer,
    writer: Writer,
    /// By namespace.
    footprints: BTreeMap<String, Weight>,
    scale: Scale,
    total: u64,
    /// The memory of the smallest server. The check may run on any other machine.
    server_memory: Option<u64>,
}

/// Validation needs no log.
struct NoLog;

impl Log for NoLog {
    fn propose(&self, _: Command) -> BoxFuture<'_, Result<Response, LogError>> {
        Box::pin(ready(Err(LogError::NoMajority)))
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
        Box::pin(ready(Err(LogError::NoMajority)))
    }
}

impl Validator {
    /// Without `ranges`, Services may have either address family.
    pub(super) fn new(mut ranges: Vec<IpNet>) -> Result<Validator, StoreError> {
        if ranges.is_empty() {
            ranges.extend(["0.0.0.0/32", "::/128"].into_iter().flat_map(str::parse::<IpNet>));
        }
        let (store, writer) = Store::open(Options::memory())?;
        let (backend, authorizer) = (StoreHandle::new(store.clone(), Arc::new(NoLog)), Authorizer::new(store));
        let resolver = Resolver::new("/dev/null".into());
        let server = ApiServer::new(Parts {
            admission: coracle_admission::Admission::new(backend.clone(), authorizer.clone(), resolver),
            authorizer,
            backend,
            address: String::new(),
            services: ServiceNetwork { ranges, node_ports: 1..=u16::MAX, load_balancer_pool: Default::default() },
            shutdown: Default::default(),
        });
        for definition in bundled::traefik().iter().chain([&bundled::HELM_CHARTS, &bundled::HELM_CHART_CONFIGS]) {
            server.registry().add_bundled(definition);
        }
        Ok(Validator {
            server,
            writer,
            footprints: BTreeMap::new(),
            scale: Scale::default(),
            total: 0,
            server_memory: None,
        })
    }

    /// Returns whether the object is valid. Namespaces and definitions must precede the other kinds.
    pub(super) fn check(&mut self, object: &Value, report: &mut Report) -> Result<bool, StoreError> {
        let ((group, kind), (namespace, name)) = (kind_of(object), name_of(object));
        let Some(resource) = self.server.registry().snapshot().find_kind(group, version(object), kind).cloned() else {
            let text = "this version is not served, so its objects were not validated";
            let subject = format!("{kind} in {group}/{}", version(object));
            report.differs("invalid-object", subject, text, "serve the storage version in its definition");
            return Ok(false);
        };
        let value = Bytes::from(object.to_string());
        if !namespace.is_empty() && kind != "Event" {
            *self.footprints.entry(namespace.to_owned()).or_default() += footprint::of_object(&resource, &value);
        }
        self.total += self.scale.weigh(&resource, namespace, &value);
        if (group, kind) == ("", "Node") && is_server(object) {
            self.server_memory = self.server_memory.into_iter().chain(memory_of(object)).min();
        }
        let is_valid = self.judge(&resource, object, &value, report);
        let is_read = matches!((group, kind), DEFINITION | ("", "Namespace" | "Node"));
        if is_read || (namespace, name) == (NAMESPACE, OVERRIDES) {
            let put = Op::Put { key: resource.key(namespace, name), value, lease: 0 };
            self.writer.apply(vec![Command::Txn(Txn { then: vec![put], ..Txn::default() })], Bytes::new())?;
        }
        Ok(is_valid)
    }

    fn judge(&self, resource: &Arc<Resource>, object: &Value, json: &[u8], report: &mut Report) -> bool {
        // Pods and Jobs gain fields that no new one may have, and controllers do not create copies of their objects.
        let is_authored =
            controller(object).is_none() && !matches!(kind_of(object), ("", "Pod" | "Event") | ("batch", "Job"));
        let is_system_map = kind_of(object) == ("", "ConfigMap") && name_of(object).0 == NAMESPACE;
        if is_system_map && let Err(status) = footprint::check_overrides(json) {
            report_invalid(Verdict::Blocks, object, &format!("the limit would be ignored: {status}"), report);
        } else if let Err(status) = bounds::check_object(json, None, Headroom::NONE) {
            let text = format!("it moves, but cannot grow or be created again: {status}");
            report.differs("limit", describe(object), text, "split it; see docs/limits.md");
        } else if let Err(status) = self.validate(resource, object, Some(object)) {
            let text = format!("updates would be refused: {status}");
            // k3s applies the same schema and rules to a custom resource.
            if resource.definition().is_some() {
                report_invalid(Verdict::Differs, object, &text, report);
            } else {
                report_invalid(Verdict::Blocks, object, &text, report);
            }
        } else if is_authored && let Err(status) = self.validate(resource, object, None) {
            if kind_of(object) == DEFINITION {
                report_invalid(Verdict::Blocks, object, &status.to_string(), report);
            } else {
                let text = format!("it moves, but could not be created again: {status}");
                report_invalid(Verdict::Differs, object, &text, report);
            }
        } else {
            return true;
        }
        false
    }

    /// As an update of `old`, or as a create.
    fn validate(&self, resource: &Arc<Resource>, object: &Value, old: Option<&Value>) -> Result<(), Status> {
        let (namespace, name) = name_of(object);
        let info = RequestInfo {
            is_resource: true,
            verb: if old.is_some() { "update" } else { "create" },
            group: &resource.group,
            version: version(object),
            resource: &resource.plural,
            namespace,
            name: name.to_owned(),
            ..RequestInfo::default()
        };
        let call = Call {
            server: &self.server,
            identity: &Identity::apiserver(),
            info: &info,
            query: &Query::default(),
            headers: &Default::default(),
            resource,
            subresource: None,
            warnings: Default::default(),
            seat: Default::default(),
            has_backlog: false,
        };
        let now = metadata::now();
        let context = call.context(name, &now, true);
        if old.is_some() {
            return prepare::validate(&call, &context, object, old, &[]);
        }
        let mut new = object.clone();
        if let Some(fields) = new.as_object_mut().filter(|_| resource.resets_status()) {
            fields.remove("status");
        }
        (resource.strategy.prepare_create)(&context, &mut new);
        let new = codec::normalize(call.kind(), new).map_err(Status::bad_request)?;
        prepare::validate(&call, &context, &new, None, &[])
    }

    fn report_total(&self, report: &mut Report) -> Result<(), StoreError> {
        let store = self.server.backend().store();
        let limit = footprint::total_limit(store, self.server_memory)?;
        let Some(limit) = limit.filter(|limit| self.total > *limit) else { return Ok(()) };
        let size = (self.total >> 20) + 1;
        let text =
            format!("they count {size} MiB against a limit of {} MiB, so new ones would be refused", limit >> 20);
        let is_configured = footprint::total_limit(store, None)?.is_some();
        let more_memory = if is_configured { "" } else { " give the smallest server more memory," };
        let remedy = format!(
            "delete objects,{more_memory} or set `{TOTAL_KEY}: {}Mi` in the ConfigMap {NAMESPACE}/{OVERRIDES}",
            size + size / 2
        );
        report.blocks("limit", "all objects", text, remedy);
        Ok(())
    }

    /// Reports a full cluster, and the namespaces that are near their limit. Controllers may fill a quarter of that with one kind.
    pub(super) fn finish(self, report: &mut Report) -> Result<(), StoreError> {
        self.report_total(report)?;
        for (namespace, weight) in self.footprints {
            let Some(limit) = footprint::limit_of(self.server.backend().store(), &namespace, weight)? else { continue };
            let proposed = (8 * ((weight.memory >> 20) + 1)).max(weight.stored >> 20);
            let (weight, limit) = if weight.stored > limit.stored {
                (weight.stored, limit.stored)
            } else {
                (weight.memory, limit.memory)
            };
            let (subject, size) = (format!("Namespace {namespace}"), (weight >> 20) + 1);
            let text = format!(
                "its objects count {size} MiB against a limit of {} MiB, so new ones may be refused",
                limit >> 20
            );
            let remedy = format!("set `{namespace}: {proposed}Mi` in the ConfigMap {NAMESPACE}/{OVERRIDES}");
            if weight > limit {
                report.blocks("limit", subject, text, remedy);
            } else if weight > limit / 4 {
                report.differs("limit", subject, text, remedy);
            }
        }
        Ok(())
    }
}

/// The API's message quotes the name of the object, which is no part of the cause.
fn report_invalid(verdict: Verdict, object: &Value, text: &str, report: &mut Report) {
    let cause = text.replacen(&format!("{:?}", name_of(object).1), "", 1);
    let remedy = "correct the field, also where the object comes from, or delete the object";
    report.add_caused(&cause, verdict, "invalid-object", &describe(object), &text, &remedy);
}

fn memory_of(node: &Value) -> Option<u64> {
    let memory = Quantity::parse(text_at(node, "/status/capacity/memory")).ok()?;
    u64::try_from(memory.value()).ok().filter(|bytes| *bytes > 0)
}

fn version(object: &Value) -> &str {
    text(object, "apiVersion").rsplit('/').next().unwrap_or_default()
}
