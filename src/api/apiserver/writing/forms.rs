//! The objects of a request in the versions that webhooks and policies ask for.

use crate::audit;
use crate::definitions::conversion;
use crate::encoding::codec::{self, Kind};
use crate::kinds::resources::{Resource, SubresourceKind};
use crate::reading::collection;
use crate::routing::call::Call;
use crate::routing::options::ListOptions;
use crate::subresource::scale;
use coracle_admission::interfaces::{Form, GroupVersion, ObjectInterfaces};
use coracle_admission::policy::types;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::status::Status;
use coracle_cel::types::Type;
use coracle_schema::managed::{self, merge_configuration};
use coracle_schema::typed;
use coracle_storage::object;
use coracle_store::prefix_end;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::slice::from_mut;
use std::sync::Arc;

/// Most bytes of all parameters that one binding selects.
const PARAMETERS_MAX: usize = 16 * 1024 * 1024;

/// What the object of a request is.
enum Shape {
    /// An object of the resource.
    Whole,
    /// `autoscaling/v1` Scale.
    Scale,
    /// Something that is never stored: a binding, the options of a connection.
    Passing(GroupVersion),
}

/// The kind of a served resource as subresources see it.
fn form_of(resource: &Resource, version: &str, shape: &Shape) -> Form {
    let kind = match shape {
        Shape::Whole => GroupVersion::new(&resource.group, version, &resource.kind),
        Shape::Scale => GroupVersion::new("autoscaling", "v1", "Scale"),
        Shape::Passing(kind) => kind.clone(),
    };
    // Old clients bind pods with a resource of its own.
    let plural: &str = if resource.plural == "bindings" { "pods" } else { &resource.plural };
    Form { resource: GroupVersion::new(&resource.group, version, plural), kind }
}

/// An object that was assembled elsewhere, with the fields of its type and their defaults.
fn fit(kind: Kind<'_>, object: Value) -> Result<Value, Status> {
    let mut object = codec::normalize(kind, object).map_err(Status::bad_request)?;
    codec::default(kind, &mut object);
    Ok(object)
}

impl Call<'_> {
    fn shape(&self, subresource: &str) -> Shape {
        let own = self.resource.subresource(subresource);
        match own {
            Some(own) if own.does == SubresourceKind::Scale => Shape::Scale,
            Some(own) if !own.kind.is_empty() => {
                let version = if own.version.is_empty() { "v1" } else { own.version };
                Shape::Passing(GroupVersion::new(own.group, version, own.kind))
            }
            _ => Shape::Whole,
        }
    }

    /// The row of a kind.
    fn served(&self, kind: &GroupVersion) -> Option<Arc<Resource>> {
        let snapshot = self.server.registry().snapshot();
        snapshot.find_kind(&kind.group, &kind.version, &kind.name).cloned()
    }

    /// The row that serves a form.
    fn row(&self, form: &Form) -> Result<Arc<Resource>, Status> {
        let own = &form.resource;
        let snapshot = self.server.registry().snapshot();
        snapshot.find(&own.group, &own.version, &own.name).cloned().ok_or_else(Status::no_such_resource)
    }

    async fn shown(&self, object: &Value, form: &Form) -> Result<Value, Status> {
        let resource = self.row(form)?;
        let mut object = match form.kind.name.as_str() {
            "Scale" if resource.kind != "Scale" => scale::of(&resource, object)?,
            _ => object.clone(),
        };
        if form.kind.name == resource.kind {
            let version = &form.resource.version;
            conversion::convert(self.dialer(), &resource, version, from_mut(&mut object)).await?;
            codec::from_storage(&resource, version, &mut object);
        }
        object["apiVersion"] = json!(form.kind.api_version());
        object["kind"] = json!(form.kind.name);
        Ok(object)
    }

    async fn taken(&self, object: Value, form: &Form, current: &Value) -> Result<Value, Status> {
        let resource = self.row(form)?;
        let (group, version, kind) = (&form.kind.group, &form.kind.version, &form.kind.name);
        if *kind == resource.kind {
            let mut object = fit(resource.in_version(version), object)?;
            self.restore_managed_fields(&mut object, current);
            codec::to_storage(&resource, version, &mut object);
            if resource.definition().is_some() {
                conversion::convert(self.dialer(), &resource, self.info.version, from_mut(&mut object)).await?;
                codec::from_storage(&resource, self.info.version, &mut object);
            }
            return Ok(object);
        }
        let object = fit(Kind { group, version, kind, schema: coracle_schema::builtin() }, object)?;
        if kind == "Scale" { scale::write_back(self, &object, current) } else { Ok(object) }
    }

    /// Undoes a mutation that has broken the `managedFields`, as webhooks do that were built with older types.
    fn restore_managed_fields(&self, mutated: &mut Value, before: &Value) {
        let before = &before["metadata"]["managedFields"];
        if mutated["metadata"]["managedFields"] != *before
            && let Err(why) = managed::validate(mutated)
        {
            object::metadata_mut(mutated).insert("managedFields".to_owned(), before.clone());
            let advice = "this could be caused by an outdated mutating admission controller; please fix your requests";
            self.warn([format!(".metadata.managedFields was in an invalid state after admission; {advice}: {why}")]);
        }
    }

    async fn selected(&self, kind: &GroupVersion, namespace: &str, labels: &Selector) -> Result<Vec<Value>, Status> {
        let resource = self.served(kind).ok_or_else(Status::no_such_resource)?;
        let start = resource.collection_key(namespace);
        let options = ListOptions { labels: labels.clone(), ..ListOptions::default() };
        let end = prefix_end(&start);
        let mut page = collection::newest(self, (&resource, &kind.version), &options, start, end).await?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let Some(mut kvs) = page.objects.next().await? {
            let values = kvs.iter_mut().map(|kv| &mut kv.value);
            conversion::open(self.dialer(), &resource, &kind.version, values).await?;
            for kv in &kvs {
                bytes += kv.value.len();
                if bytes > PARAMETERS_MAX {
                    return Err(Status::internal(format!("the parameters have more than {PARAMETERS_MAX} bytes")));
                }
                let mut object = object::decode_kv(kv)?;
                codec::from_storage(&resource, &kind.version, &mut object);
                found.push(object);
            }
        }
        Ok(found)
    }

    async fn named(&self, kind: &GroupVersion, namespace: &str, name: &str) -> Result<Option<Value>, Status> {
        let resource = self.served(kind).ok_or_else(Status::no_such_resource)?;
        let Some(mut kv) = self.server.backend().get(&resource.key(namespace, name))? else { return Ok(None) };
        conversion::open(self.dialer(), &resource, &kind.version, [&mut kv.value]).await?;
        let mut object = object::decode_kv(&kv)?;
        codec::from_storage(&resource, &kind.version, &mut object);
        Ok(Some(object))
    }
}

impl ObjectInterfaces for Call<'_> {
    fn is_recorded(&self) -> bool {
        audit::is_recorded()
    }

    fn records_objects(&self) -> bool {
        audit::records_objects()
    }

    fn annotate(&self, key: &str, text: String) {
        audit::annotate(key.to_owned(), || text);
    }

    fn forms(&self, subresource: &str) -> Vec<Form> {
        let shape = self.shape(subresource);
        let mut forms = vec![form_of(self.resource, self.info.version, &shape)];
        let snapshot = self.server.registry().snapshot();
        let rows = snapshot.groups().flat_map(|group| &group.resources);
        for row in rows.filter(|row| row.prefix() == self.resource.prefix()) {
            if !subresource.is_empty() && row.subresource(subresource).is_none() {
                continue;
            }
            for version in &row.versions {
                let form = form_of(row, version, &shape);
                if !forms.contains(&form) {
                    forms.push(form);
                }
            }
        }
        forms
    }

    fn show<'a>(&'a self, object: &'a Value, form: &'a Form) -> BoxFuture<'a, Result<Value, Status>> {
        self.shown(object, form).boxed()
    }

    fn read<'a>(&'a self, object: Value, form: &'a Form, current: &'a Value) -> BoxFuture<'a, Result<Value, Status>> {
        self.taken(object, form, current).boxed()
    }

    fn merge(&self, object: &Value, mut configuration: Value, form: &Form) -> Result<Value, String> {
        let resource = self.row(form).map_err(|status| status.to_string())?;
        let GroupVersion { group, version, name: kind } = &form.kind;
        configuration["apiVersion"] = json!(form.kind.api_version());
        configuration["kind"] = json!(kind);
        let schema = if *kind == resource.kind { resource.schema() } else { coracle_schema::builtin() };
        let id = codec::type_of(Kind { group, version, kind, schema }).map_err(|status| status.to_string())?;
        merge_configuration(schema, id, object, &configuration)
    }

    fn unknown_fields(&self, object: &Value, form: &Form) -> Result<Vec<String>, String> {
        let (schema, kind) = (coracle_schema::builtin(), &form.kind);
        let Some(id) = schema.by_gvk(&kind.group, &kind.version, &kind.name) else { return Ok(Vec::new()) };
        let (_, findings) = typed::decode(schema, id, true, object.clone()).map_err(|error| error.to_string())?;
        findings.error.map_or(Ok(findings.strict), Err)
    }

    fn kind_of(&self, resource: &GroupVersion) -> Option<GroupVersion> {
        let snapshot = self.server.registry().snapshot();
        let row = snapshot.find(&resource.group, &resource.version, &resource.name)?;
        Some(GroupVersion::new(&row.group, &resource.version, &row.kind))
    }

    fn resource_of(&self, kind: &GroupVersion) -> Option<String> {
        self.served(kind).map(|resource| resource.plural.to_string())
    }

    fn type_of(&self, kind: &GroupVersion) -> Option<Type> {
        types::of_kind(self.served(kind)?.schema(), &kind.group, &kind.version, &kind.name)
    }

    fn is_namespaced(&self, kind: &GroupVersion) -> Option<bool> {
        self.served(kind).map(|resource| resource.is_namespaced())
    }

    fn select<'a>(
        &'a self,
        kind: &'a GroupVersion,
        namespace: &'a str,
        labels: &'a Selector,
    ) -> BoxFuture<'a, Result<Vec<Value>, Status>> {
        self.selected(kind, namespace, labels).boxed()
    }

    fn get<'a>(
        &'a self,
        kind: &'a GroupVersion,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<Value>, Status>> {
        self.named(kind, namespace, name).boxed()
    }
}
