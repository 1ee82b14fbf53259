//! The types of built-in kinds as expressions see them.

use coracle_cel::types::{Field, List, Merge, Object, REQUEST_MAX, Type, escape};
use coracle_schema::{Kind, Schema, TypeId};
use std::collections::HashMap;
use std::sync::Arc;

/// The type of a kind; none when it is not built in.
pub fn of_kind(schema: &Schema, group: &str, version: &str, kind: &str) -> Option<Type> {
    let id = schema.by_gvk(group, version, kind)?;
    Some(Types { schema, known: HashMap::new() }.of(id))
}

/// Types that were met before: kinds use many of them in several places.
struct Types<'s> {
    schema: &'s Schema,
    /// A type within itself is `dyn`: expressions cannot say more about it.
    known: HashMap<TypeId, Type>,
}

impl Types<'_> {
    fn of(&mut self, id: TypeId) -> Type {
        let item = self.schema.item(id);
        match (self.schema.kind(id), item) {
            (Kind::String | Kind::Quantity, _) => Type::STRING,
            (Kind::Bool, _) => Type::Bool,
            (Kind::Int32 | Kind::Int64, _) => Type::Int,
            (Kind::Float64, _) => Type::Double,
            (Kind::Bytes, _) => Type::Bytes { max: REQUEST_MAX },
            (Kind::Time | Kind::MicroTime, _) => Type::Timestamp,
            (Kind::List, Some(item)) => {
                Type::List(Arc::new(List { item: self.of(item), max: REQUEST_MAX / 2, merge: Merge::Atomic }))
            }
            (Kind::Map, Some(item)) => Type::map(self.of(item)),
            (Kind::Struct, _) => self.object(id),
            _ => Type::Dyn,
        }
    }

    fn object(&mut self, id: TypeId) -> Type {
        if let Some(known) = self.known.get(&id) {
            return known.clone();
        }
        self.known.insert(id, Type::Dyn);
        let mut object = Object { name: self.schema.go_type(id), ..Object::default() };
        for field in self.schema.fields(id) {
            let (json, ty) = (self.schema.field_name(field).to_owned(), self.of(field.node));
            object.fields.insert(escape(&json), Field { json, ty });
        }
        let object = Type::Object(Arc::new(object));
        self.known.insert(id, object.clone());
        object
    }
}
