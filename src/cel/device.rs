//! Selectors of dynamic resource allocation: expressions over the variable `device`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::types::{Map, Type};
use super::value::{Entries, Key, Value};
use super::{Budget, Failure, Program, Scope, foreign};

/// The API's limits, which bound the estimated cost: attributes and capacities of a device, and bytes of their parts.
const ENTRIES_MAX: u64 = 32;
const DOMAIN: Type = Type::String { max: 63 };
const IDENTIFIER: Type = Type::String { max: 32 };

/// An attribute or a capacity.
#[derive(Clone, Copy, Debug)]
pub enum Property<'a> {
    Bool(bool),
    Int(i64),
    String(&'a str),
    Version(&'a str),
    Capacity(&'a str),
}

/// The value of `device`.
#[derive(Debug)]
pub struct Device(Value<'static>);

impl Device {
    /// A device of `driver`, which is the domain of the names that have none.
    ///
    /// # Errors
    /// A version or a quantity is malformed.
    pub fn new<'a>(driver: &str, properties: impl Iterator<Item = (&'a str, Property<'a>)>) -> Result<Device, Failure> {
        let key = |name: &str| Key::String(name.to_owned().into());
        let parsed =
            |function, text: &str| foreign::call(function, false, &[Value::string(text)], &mut Budget::per_call());
        let mut domains: [BTreeMap<&str, Entries<'static>>; 2] = Default::default();
        for (name, property) in properties {
            let value = match property {
                Property::Bool(value) => Value::Bool(value),
                Property::Int(value) => Value::Int(value),
                Property::String(text) => Value::string(text),
                Property::Version(text) => parsed("semver", text)?,
                Property::Capacity(text) => parsed("quantity", text)?,
            };
            let (domain, name) = name.split_once('/').unwrap_or((driver, name));
            let of_kind = &mut domains[usize::from(matches!(property, Property::Capacity(_)))];
            of_kind.entry(domain).or_default().insert(key(name), value);
        }
        let mut fields = Entries::from([(key("driver"), Value::string(driver))]);
        for (field, domains) in ["attributes", "capacity"].into_iter().zip(domains) {
            let maps = domains.into_iter().map(|(domain, entries)| Ok((key(domain), Value::map(entries)?)));
            fields.insert(key(field), Value::map_of_maps(maps.collect::<Result<_, Failure>>()?)?);
        }
        Value::map(fields).map(Device)
    }
}

/// A compiled selector.
#[derive(Debug)]
pub struct Selector(Program);

impl Selector {
    /// Reads and checks an expression.
    ///
    /// # Errors
    /// What is wrong with it, as upstream prints it.
    pub fn compile(source: &str) -> Result<Selector, String> {
        let map = |key, value| Type::Map(Arc::new(Map { key, value, max: ENTRIES_MAX }));
        let by_domain = |value| map(DOMAIN, map(IDENTIFIER, value));
        let fields = [
            ("driver", DOMAIN),
            ("attributes", by_domain(Type::Dyn)),
            ("capacity", by_domain(Type::Opaque("quantity"))),
        ];
        let scope = Scope::default().with("device", Type::object("kubernetes.DRADevice", fields));
        let program = Program::compile(source, &scope).map_err(|error| format!("compilation failed: {error}"))?;
        match &program.ty {
            Type::Bool | Type::Dyn => Ok(Selector(program)),
            other => Err(format!("must evaluate to bool or the unknown type, not {other}")),
        }
    }

    /// Whether it selects the device. One evaluation takes at most [`Budget::PER_CALL`] of `budget`.
    ///
    /// # Errors
    /// The expression has no value for this device, or not a boolean one.
    pub fn matches(&self, device: &Device, budget: &mut Budget) -> Result<bool, Failure> {
        let granted = budget.left().min(Budget::PER_CALL);
        let mut own = Budget::new(granted);
        let variables = |name: &str, _: &mut Budget| Ok((name == "device").then(|| device.0.clone()));
        let result = self.0.evaluate(&variables, None, &mut own);
        budget.spend(granted - own.left() + 1)?;
        match result? {
            Value::Bool(matches) => Ok(matches),
            other => {
                Err(Failure::Error(format!("CEL result of type {} could not be converted to bool", other.type_name())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate(source: &str) -> Result<bool, String> {
        let properties = [
            ("model", Property::String("a100")),
            ("other.org/cores", Property::Int(8)),
            ("shared", Property::Bool(true)),
            ("firmware", Property::Version("1.10.0-rc.1")),
            ("memory", Property::Capacity("40Gi")),
        ];
        let device = Device::new("gpu.org", properties.into_iter()).unwrap();
        Selector::compile(source)?.matches(&device, &mut Budget::new(u64::MAX)).map_err(|error| error.to_string())
    }

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        for source in [
            "device.driver == 'gpu.org'",
            "device.attributes['gpu.org'].shared",
            "device.attributes['gpu.org'].model.startsWith('a') && device.attributes['other.org'].cores > 4",
            "device.attributes['gpu.org'].firmware.isGreaterThan(semver('1.9.0'))",
            "device.capacity['gpu.org'].memory.compareTo(quantity('40960Mi')) == 0",
            "device.capacity['gpu.org'].memory == quantity('40Gi')",
            "cel.bind(gpu, device.attributes['gpu.org'], gpu.model in ['a100', 'h100'])",
            "!has(device.attributes['none.org'].model) && !('none.org' in device.attributes)",
            "device.attributes['none.org'].?model.orValue('') == '' && size(device.capacity['none.org']) == 0",
        ] {
            assert_eq!(evaluate(source), Ok(true), "{source}");
        }
        assert_eq!(evaluate("device.attributes['other.org'].cores == 4"), Ok(false));
    }

    #[test]
    fn selectors_without_a_boolean_value_fail() {
        let ten = "[0,1,2,3,4,5,6,7,8,9]";
        let endless = (0..7).fold("true".to_owned(), |body, level| format!("{ten}.all(x{level}, {body})"));
        for (source, error) in [
            ("device.attributes['none.org'].model == 'x'", "no such key: model"),
            ("device.attributes['gpu.org'].model", "CEL result of type string could not be converted to bool"),
            ("device.driver", "must evaluate to bool or the unknown type, not string"),
            ("device.vendor == 'x'", "undefined field 'vendor'"),
            (&endless, "cost limit exceeded"),
        ] {
            assert!(evaluate(source).unwrap_err().contains(error), "{source}");
        }
    }
}
