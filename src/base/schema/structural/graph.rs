//! Structural schemas as a [`Schema`], so that server-side apply and patches treat custom resources like built-in ones.

use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use super::super::node::{Field, Gvk, Kind, ListType, Node, PatchStrategy, Schema, Text, TypeId};
use super::super::table::builtin;
use super::{Additional, Items, Structural, Type};

/// A version of a custom resource.
#[derive(Debug)]
pub struct Version {
    pub name: String,
    pub schema: Structural,
}

/// The types of all versions of a kind.
pub fn compile(group: &str, kind: &str, versions: Vec<Version>) -> Schema {
    let mut builder = Builder::default();
    let metadata = builder.metadata();
    let mut gvks = Vec::new();
    let mut custom = BTreeMap::new();
    for version in versions {
        let node = builder.object(&version.schema, metadata);
        let [group, name, kind] = [group, version.name.as_str(), kind].map(|text| builder.intern(text));
        gvks.push(Gvk { group, version: name, kind, node });
        custom.insert(node, version.schema);
    }
    let Builder { mut schema, text, .. } = builder;
    schema.text = text.into();
    schema.custom = custom;
    let mut sorted = gvks;
    sorted.sort_by(|a, b| schema.str(a.version).cmp(schema.str(b.version)));
    schema.gvks = sorted;
    schema
}

#[derive(Default)]
struct Builder {
    schema: Schema,
    text: String,
    known: HashMap<String, Text>,
    /// Types of the built-in schema that were copied.
    copied: HashMap<TypeId, TypeId>,
    dynamic: Option<TypeId>,
}

impl Builder {
    fn intern(&mut self, text: &str) -> Text {
        if let Some(known) = self.known.get(text) {
            return *known;
        }
        let interned = Text { start: self.text.len() as u32, len: text.len() as u32 };
        self.text.push_str(text);
        self.known.insert(text.to_owned(), interned);
        interned
    }

    fn add(&mut self, kind: Kind) -> TypeId {
        let id = TypeId(self.schema.nodes.len() as u32);
        self.schema.nodes.push(Node::new(kind, id));
        id
    }

    fn node(&mut self, id: TypeId) -> &mut Node {
        &mut self.schema.nodes[id.0 as usize]
    }

    /// Values that no schema describes.
    fn dynamic(&mut self) -> TypeId {
        match self.dynamic {
            Some(id) => id,
            None => {
                let id = self.add(Kind::Dynamic);
                self.dynamic = Some(id);
                id
            }
        }
    }

    /// Gives a struct its fields, which are sorted here.
    fn set_fields(&mut self, id: TypeId, mut fields: Vec<(String, Field)>) {
        fields.sort_by(|a, b| a.0.cmp(&b.0));
        let start = self.schema.fields.len() as u32;
        for (name, mut field) in fields {
            field.name = self.intern(&name);
            self.schema.fields.push(field);
        }
        self.node(id).fields = start..self.schema.fields.len() as u32;
    }

    /// `metav1.ObjectMeta`
    fn metadata(&mut self) -> TypeId {
        match builtin().by_name("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta") {
            Some(id) => self.copy(builtin(), id),
            None => self.dynamic(),
        }
    }

    fn copy(&mut self, from: &Schema, id: TypeId) -> TypeId {
        if let Some(copied) = self.copied.get(&id) {
            return *copied;
        }
        let source = from.node(id);
        let copy = self.add(source.kind);
        self.copied.insert(id, copy);
        let item = from.item(id).map_or(copy, |item| self.copy(from, item));
        let keys: Vec<&str> = from.list_keys(id).collect();
        let keys = self.keys(&keys);
        let node = self.node(copy);
        (node.item, node.keys, node.list_type, node.atomic) = (item, keys, source.list_type, source.atomic);
        let mut fields = Vec::new();
        for field in from.fields(id) {
            let node = self.copy(from, field.node);
            let copied = Field { node, merge_key: Text::default(), default: None, embedded: None, ..field.clone() };
            fields.push((from.field_name(field).to_owned(), copied));
        }
        self.set_fields(copy, fields);
        copy
    }

    fn keys(&mut self, keys: &[&str]) -> std::ops::Range<u32> {
        let start = self.schema.keys.len() as u32;
        for key in keys {
            let key = self.intern(key);
            self.schema.keys.push(key);
        }
        start..self.schema.keys.len() as u32
    }

    fn field(&mut self, node: TypeId, default: Option<&Value>) -> Field {
        let default = default.map(|default| {
            self.schema.defaults.push(default.clone());
            self.schema.defaults.len() as u32 - 1
        });
        Field {
            name: Text::default(),
            merge_key: Text::default(),
            node,
            tag: 0,
            embedded: None,
            required: false,
            pointer: true,
            omit_empty: true,
            omit_zero: false,
            patch: PatchStrategy::default(),
            atomic_list: false,
            default_public: default.is_some(),
            default,
        }
    }

    /// An object with `apiVersion`, `kind` and `metadata`.
    fn object(&mut self, schema: &Structural, metadata: TypeId) -> TypeId {
        let text = self.add(Kind::String);
        let mut fields = self.fields(schema, metadata);
        fields.retain(|(name, _)| !super::is_meta(name));
        for (name, node) in [("apiVersion", text), ("kind", text), ("metadata", metadata)] {
            let field = self.field(node, None);
            fields.push((name.to_owned(), field));
        }
        let rest = schema.preserve.then(|| self.dynamic());
        let id = self.add(Kind::Struct);
        self.set_fields(id, fields);
        self.open(id, rest);
        id
    }

    fn open(&mut self, id: TypeId, rest: Option<TypeId>) {
        let node = self.node(id);
        node.open = rest.is_some();
        node.item = rest.unwrap_or(id);
    }

    fn fields(&mut self, schema: &Structural, metadata: TypeId) -> Vec<(String, Field)> {
        let mut fields = Vec::new();
        for (name, property) in schema.properties() {
            let node = self.value(property, metadata);
            // Only keys of lists need their defaults here: they are scalars.
            let default = property.default.as_deref().filter(|default| !default.is_object() && !default.is_array());
            let field = self.field(node, default);
            fields.push((name.to_owned(), field));
        }
        fields
    }

    fn value(&mut self, schema: &Structural, metadata: TypeId) -> TypeId {
        if schema.embedded {
            let id = self.object(schema, metadata);
            self.node(id).atomic = schema.atomic;
            return id;
        }
        let id = match schema.ty {
            _ if schema.int_or_string => self.add(Kind::IntOrString),
            None => return self.dynamic(),
            Some(Type::String) => self.add(Kind::String),
            Some(Type::Boolean) => self.add(Kind::Bool),
            Some(Type::Integer) => self.add(Kind::Int64),
            Some(Type::Number) => self.add(Kind::Float64),
            Some(Type::Array) => self.list(schema, metadata),
            Some(Type::Object) => self.map(schema, metadata),
        };
        if schema.ty == Some(Type::Object) {
            self.node(id).atomic = schema.atomic;
        }
        id
    }

    fn list(&mut self, schema: &Structural, metadata: TypeId) -> TypeId {
        let item = match &schema.items {
            Some(items) => self.value(items, metadata),
            None => self.dynamic(),
        };
        let (list_type, keys) = match &schema.list {
            Items::Atomic => (ListType::Atomic, 0..0),
            Items::Set => (ListType::Set, 0..0),
            Items::Map(keys) => {
                let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
                (ListType::Map, self.keys(&keys))
            }
        };
        let id = self.add(Kind::List);
        let node = self.node(id);
        (node.item, node.list_type, node.keys) = (item, list_type, keys);
        id
    }

    fn map(&mut self, schema: &Structural, metadata: TypeId) -> TypeId {
        let fields = self.fields(schema, metadata);
        if fields.is_empty() {
            let item = match &schema.additional {
                Additional::Of(of) => self.value(of, metadata),
                _ => self.dynamic(),
            };
            let id = self.add(Kind::Map);
            self.node(id).item = item;
            return id;
        }
        let rest = (schema.preserve || matches!(schema.additional, Additional::Any)).then(|| self.dynamic());
        let id = self.add(Kind::Struct);
        self.set_fields(id, fields);
        self.open(id, rest);
        id
    }
}
