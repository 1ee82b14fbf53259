//! Reads custom resources into structs that borrow from their JSON.
//!
//! Their schema may admit anything. Unlike with serde, a field of the wrong type leaves the others readable, so a malformed route can
//! still block its paths. Errors quote no value, as headers may hold credentials.

use coracle_apimachinery::budget;
use serde_json::{Map, Value};

/// The type of a field.
pub(crate) trait Decode<'a>: Sized {
    /// Completes "FIELD must be".
    const EXPECTED: &'static str = "an object";
    /// The same for a list of this type.
    const EXPECTED_LIST: &'static str = "a list of objects";

    /// `None` for a value of another type.
    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self>;
}

/// Collects what does not fit the structs.
#[derive(Default)]
pub(crate) struct Reader<'a> {
    path: Vec<&'a str>,
    /// A message for users on the first field of the wrong type.
    pub error: Option<String>,
    /// The fields that no struct has.
    pub unknown: Vec<(&'a str, &'a Value)>,
}

impl<'a> Reader<'a> {
    /// Sets `field`, unless the value is `null` or has another type.
    #[inline(never)]
    pub(crate) fn field<T: Decode<'a>>(&mut self, key: &'a str, value: &'a Value, field: &mut T) {
        if value.is_null() {
            return;
        }
        self.path.push(key);
        match T::decode(value, self) {
            Some(decoded) => *field = decoded,
            None => self.mismatch(T::EXPECTED),
        }
        self.path.pop();
    }

    /// Visits the members of an object. `visit` returns whether it knows the key.
    pub(crate) fn members(
        &mut self,
        object: &'a Value,
        visit: &mut dyn FnMut(&mut Self, &'a str, &'a Value) -> bool,
    ) -> Option<()> {
        budget::checkpoint();
        for (key, value) in object.as_object()? {
            if !visit(self, key, value) {
                self.unknown.push((key.as_str(), value));
            }
        }
        Some(())
    }

    fn mismatch(&mut self, expected: &str) {
        if self.error.is_none() {
            self.error = Some(format!("{} must be {expected}", self.path.join(".")));
        }
    }
}

/// The `spec` of an object, and [`Reader::error`].
pub(crate) fn spec<'a, T: Decode<'a> + Default>(object: &'a Value) -> (T, Option<String>) {
    let (mut spec, mut reader) = (T::default(), Reader::default());
    reader.field("spec", &object["spec"], &mut spec);
    (spec, reader.error)
}

/// A copy of a list of strings.
pub(crate) fn owned(texts: &[&str]) -> Vec<String> {
    texts.iter().copied().map(str::to_owned).collect()
}

/// Defines structs with the JSON key of each field. An absent field has its default.
macro_rules! structs {
    ($($(#[$doc:meta])* $name:ident $(<$life:lifetime>)? { $($(#[$note:meta])* $key:literal => $field:ident: $type:ty),+ $(,)? })+) => {$(
        $(#[$doc])*
        #[derive(Default)]
        pub(crate) struct $name $(<$life>)? { $($(#[$note])* pub $field: $type),+ }

        impl<'a> $crate::decode::Decode<'a> for $name $(<$life>)? {
            fn decode(value: &'a serde_json::Value, reader: &mut $crate::decode::Reader<'a>) -> Option<Self> {
                let mut this = Self::default();
                reader.members(value, &mut |reader, key, value| {
                    match key {
                        $($key => reader.field(key, value, &mut this.$field),)+
                        _ => return false,
                    }
                    true
                })?;
                Some(this)
            }
        }
    )+};
}
pub(crate) use structs;

macro_rules! leaves {
    ($($type:ty, $one:literal, $many:literal, $read:expr;)+) => {$(
        impl<'a> Decode<'a> for $type {
            const EXPECTED: &'static str = $one;
            const EXPECTED_LIST: &'static str = concat!("a list of ", $many);

            fn decode(value: &'a Value, _: &mut Reader<'a>) -> Option<Self> {
                $read(value)
            }
        }
    )+};
}

leaves! {
    &'a str, "a string", "strings", Value::as_str;
    bool, "true or false", "booleans", Value::as_bool;
    i64, "an integer", "integers", Value::as_i64;
    &'a Map<String, Value>, "a map", "maps", Value::as_object;
    &'a Value, "a value", "values", Some;
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<T> {
    const EXPECTED: &'static str = T::EXPECTED;

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        T::decode(value, reader).map(Some)
    }
}

/// A struct together with its JSON.
impl<'a, T: Decode<'a>> Decode<'a> for (T, &'a Value) {
    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        Some((T::decode(value, reader)?, value))
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Vec<T> {
    const EXPECTED: &'static str = T::EXPECTED_LIST;

    fn decode(value: &'a Value, reader: &mut Reader<'a>) -> Option<Self> {
        let items = value.as_array()?;
        let mut list = Vec::with_capacity(items.len());
        for item in items {
            match T::decode(item, reader) {
                Some(item) => list.push(item),
                None => reader.mismatch(T::EXPECTED_LIST),
            }
        }
        Some(list)
    }
}
