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
const ATTRIBUTE_MAX: u64 = 64;

const MISSING_KEY_HINT: &str = "consider using CEL optional chaining (.? followed by orValue()) or guarding the check with has() for optional fields";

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
    pub fn new<'a>(
        driver: &str,
        allows_multiple_allocations: bool,
        properties: impl Iterator<Item = (&'a str, Property<'a>)>,
    ) -> Result<Device, Failure> {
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
        let mut fields = Entries::from([
            (key("driver"), Value::string(driver)),
            (key("allowMultipleAllocations"), Value::Bool(allows_multiple_allocations)),
        ]);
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
    /// Compiles a stored expression, which may use everything. Validation calls [`Selector::compile_new`].
    ///
    /// # Errors
    /// What is wrong with it, as upstream prints it.
    pub fn compile(source: &str) -> Result<Selector, String> {
        Selector::compile_in(Scope::default(), source)
    }

    /// Compiles an expression that is about to be stored: it may use only what [`Scope::for_new_expressions`] offers.
    ///
    /// # Errors
    /// See [`Selector::compile`].
    pub fn compile_new(source: &str) -> Result<Selector, String> {
        Selector::compile_in(Scope::default().for_new_expressions(), source)
    }

    /// Whether its estimated cost exceeds that of one evaluation, for which upstream reports `too complex, exceeds cost limit`.
    #[must_use]
    pub fn is_too_complex(&self) -> bool {
        self.0.cost > Budget::PER_CALL
    }

    fn compile_in(scope: Scope, source: &str) -> Result<Selector, String> {
        let map = |key, value| Type::Map(Arc::new(Map { key, value, max: ENTRIES_MAX }));
        let by_domain = |value| map(DOMAIN, map(IDENTIFIER, value));
        let fields = [
            ("driver", DOMAIN),
            ("attributes", by_domain(Type::Dyn)),
            ("capacity", by_domain(Type::Opaque("quantity"))),
            ("allowMultipleAllocations", Type::Bool),
        ];
        let scope = Scope { dyn_max: Some(ATTRIBUTE_MAX), ..scope };
        let scope = scope.with("device", Type::object("kubernetes.DRADevice", fields));
        let program = Program::compile(source, &scope).map_err(|error| format!("compilation failed: {error}"))?;
        match &program.ty {
            Type::Bool | Type::Dyn => Ok(Selector(program)),
            other => Err(format!("must evaluate to bool or the unknown type, not {other}")),
        }
    }

    /// Whether it selects the device. One evaluation takes at most [`Budget::PER_CALL`] of `budget`.
    ///
    /// # Errors
    /// The expression has no value for this device, or not a boolean one. The error for a missing key ends with upstream's hint.
    pub fn matches(&self, device: &Device, budget: &mut Budget) -> Result<bool, Failure> {
        let granted = budget.left().min(Budget::PER_CALL);
        let mut own = Budget::new(granted);
        let variables = |name: &str, _: &mut Budget| Ok((name == "device").then(|| device.0.clone()));
        let result = self.0.evaluate(&variables, None, &mut own);
        budget.spend(granted - own.left() + 1)?;
        match result {
            Ok(Value::Bool(matches)) => Ok(matches),
            Ok(other) => {
                Err(Failure::Error(format!("CEL result of type {} could not be converted to bool", other.type_name())))
            }
            Err(Failure::Error(text)) if text.starts_with("no such key:") => {
                Err(Failure::Error(format!("{text}. {MISSING_KEY_HINT}")))
            }
            Err(failure) => Err(failure),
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
        let device = Device::new("gpu.org", true, properties.into_iter()).unwrap();
        Selector::compile(source)?.matches(&device, &mut Budget::new(u64::MAX)).map_err(|error| error.to_string())
    }

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        for source in [
            "device.driver == 'gpu.org' && device.allowMultipleAllocations",
            "device.attributes['gpu.org'].model.includes('a100')",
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
    fn new_selectors_use_only_what_is_served() {
        let sharing = "device.allowMultipleAllocations";
        assert!(Selector::compile_new(sharing).is_ok());
        let error = Selector::compile_new("device.attributes['a'].b.includes(1)").unwrap_err();
        assert!(error.contains("undeclared reference to 'includes'"), "{error}");
    }

    #[test]
    fn estimates_know_that_attributes_are_short() {
        let is_too_complex = |source: &str| Selector::compile_new(source).unwrap().is_too_complex();
        assert!(!is_too_complex("device.attributes['a'].b.split(',').exists(part, part in device.attributes['a'].c)"));
        let ten = "[0,1,2,3,4,5,6,7,8,9]";
        assert!(is_too_complex(&(0..7).fold("true".to_owned(), |body, level| format!("{ten}.all(x{level}, {body})"))));
    }

    #[test]
    fn selectors_without_a_boolean_value_fail() {
        let ten = "[0,1,2,3,4,5,6,7,8,9]";
        let endless = (0..7).fold("true".to_owned(), |body, level| format!("{ten}.all(x{level}, {body})"));
        for (source, error) in [
            ("device.attributes['none.org'].model == 'x'", "no such key: model. consider using CEL optional"),
            ("device.attributes['gpu.org'].model", "CEL result of type string could not be converted to bool"),
            ("device.driver", "must evaluate to bool or the unknown type, not string"),
            ("device.vendor == 'x'", "undefined field 'vendor'"),
            (&endless, "cost limit exceeded"),
        ] {
            assert!(evaluate(source).unwrap_err().contains(error), "{source}");
        }
    }
}
