//! Labels and the selectors over them (upstream's `k8s.io/apimachinery/pkg/labels`), for objects in JSON, in bytes and typed.

pub mod node;
mod parse;

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::{Map, Value};

use crate::intern::Interned;
use crate::memory::Component;
use crate::ordering::Order;

/// Where labels are looked up.
pub trait Lookup {
    /// The value of a key.
    fn lookup(&self, key: &str) -> Option<&str>;
    /// Whether `check` holds for every key and value; stops at the first that fails.
    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool;
}

impl Lookup for BTreeMap<String, String> {
    fn lookup(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }

    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool {
        self.iter().all(|(key, value)| check(key, value))
    }
}

impl Lookup for Map<String, Value> {
    fn lookup(&self, key: &str) -> Option<&str> {
        self.get(key).and_then(Value::as_str)
    }

    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool {
        self.iter().all(|(key, value)| value.as_str().is_none_or(|value| check(key, value)))
    }
}

/// Labels, sorted by key. Equal sets share their memory, among objects and among caches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Labels(Option<Interned<Packed>>);

/// At least one label.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Packed {
    /// All keys and values.
    text: Box<str>,
    /// Where each key begins, where its value begins, and where that ends. Objects are far smaller than 4 GiB.
    offsets: Box<[[u32; 3]]>,
}

impl Drop for Packed {
    fn drop(&mut self) {
        Component::Interned.subtract(self.memory());
    }
}

impl Packed {
    fn memory(&self) -> usize {
        self.text.len() + size_of_val(&*self.offsets)
    }

    fn pair(&self, [key, value, end]: [u32; 3]) -> (&str, &str) {
        (&self.text[key as usize..value as usize], &self.text[value as usize..end as usize])
    }
}

impl Labels {
    /// Value of a label.
    pub fn get(&self, key: &str) -> Option<&str> {
        let packed = self.0.as_deref()?;
        let key_of = |&[key, value, _]: &[u32; 3]| &packed.text.as_bytes()[key as usize..value as usize];
        let index = packed.offsets.binary_search_by(|offsets| key_of(offsets).cmp(key.as_bytes())).ok()?;
        Some(packed.pair(packed.offsets[index]).1)
    }

    /// All labels, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(|packed| packed.offsets.iter().map(move |offsets| packed.pair(*offsets)))
    }

    /// Labels from pairs.
    pub fn from_pairs<K: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (K, V)>) -> Labels {
        let pairs: Vec<(K, V)> = pairs.into_iter().collect();
        Labels::pack(pairs.iter().map(|(key, value)| (key.as_ref(), value.as_ref())).collect())
    }

    fn pack(mut pairs: Vec<(&str, &str)>) -> Labels {
        if pairs.is_empty() {
            return Labels(None);
        }
        pairs.sort_unstable();
        let mut text = String::with_capacity(pairs.iter().map(|(key, value)| key.len() + value.len()).sum());
        let mut append = |part: &str| {
            text.push_str(part);
            u32::try_from(text.len()).unwrap_or(u32::MAX)
        };
        let offsets = pairs.iter().map(|(key, value)| [append(""), append(key), append(value)]).collect();
        let packed = Packed { text: text.into(), offsets };
        Component::Interned.add(packed.memory());
        Labels(Some(Interned::new(packed)))
    }

    /// The labels of decoded metadata.
    pub fn from_map(map: Option<&BTreeMap<String, String>>) -> Labels {
        map.map(Labels::from_pairs).unwrap_or_default()
    }
}

impl Lookup for Labels {
    fn lookup(&self, key: &str) -> Option<&str> {
        self.get(key)
    }

    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool {
        self.iter().all(|(key, value)| check(key, value))
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
        struct LabelsVisitor;
        impl<'de> Visitor<'de> for LabelsVisitor {
            type Value = Labels;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map of strings")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Labels, A::Error> {
                let mut labels: Vec<(Box<str>, Box<str>)> = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    labels.push(entry);
                }
                Ok(Labels::from_pairs(labels))
            }
        }
        deserializer.deserialize_map(LabelsVisitor)
    }
}

/// How a requirement compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// The label has one of the values.
    In,
    /// The label is missing or has none of the values.
    NotIn,
    /// The label is there.
    Exists,
    /// The label is missing.
    DoesNotExist,
    /// The label is an integer greater than the value (not in a `LabelSelector`).
    Gt,
    /// The label is an integer less than the value (not in a `LabelSelector`).
    Lt,
}

impl Operator {
    /// The operator of that name.
    pub fn parse(name: &str) -> Option<Operator> {
        Some(match name {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            "Gt" => Operator::Gt,
            "Lt" => Operator::Lt,
            _ => return None,
        })
    }

    /// The same in a `LabelSelector`, which compares no numbers.
    fn of_labels(name: &str) -> Option<Operator> {
        Operator::parse(name).filter(|operator| !matches!(operator, Operator::Gt | Operator::Lt))
    }
}

/// One requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// Key of the label.
    pub key: Box<str>,
    /// How it compares.
    pub operator: Operator,
    /// The values compared with.
    pub values: Vec<Box<str>>,
}

impl Requirement {
    /// Those of a `labelSelector=`, not merged.
    ///
    /// # Errors
    /// Upstream's text for what is wrong.
    pub fn parse_all(text: &str) -> Result<Vec<Requirement>, String> {
        parse::requirements(text)
    }
}

/// What all requirements on one key come to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    /// The label has this value: what most selectors say.
    Is(Box<str>),
    Bounds(Box<Bounds>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Bounds {
    /// The label must be there.
    present: bool,
    /// The label must not be there.
    absent: bool,
    /// The only values allowed, sorted.
    allowed: Option<Vec<Box<str>>>,
    /// Values that are not allowed, sorted when the selector is complete.
    denied: Vec<Box<str>>,
    above: Option<i64>,
    below: Option<i64>,
}

impl Bounds {
    fn new(operator: Operator, mut values: Vec<Box<str>>) -> Bounds {
        let number = values.first().and_then(|value| value.parse::<i64>().ok());
        let mut bounds = Bounds {
            present: !matches!(operator, Operator::NotIn | Operator::DoesNotExist),
            absent: operator == Operator::DoesNotExist,
            ..Bounds::default()
        };
        match operator {
            Operator::In => {
                values.sort_unstable();
                bounds.allowed = Some(values);
            }
            Operator::NotIn => bounds.denied = values,
            // Nothing is above the largest number: a bound that is none matches nothing.
            Operator::Gt => bounds.above = Some(number.unwrap_or(i64::MAX)),
            Operator::Lt => bounds.below = Some(number.unwrap_or(i64::MIN)),
            Operator::Exists | Operator::DoesNotExist => {}
        }
        bounds
    }

    /// Both must hold.
    fn merge(&mut self, mut other: Bounds) {
        self.present |= other.present;
        self.absent |= other.absent;
        match (&mut self.allowed, other.allowed) {
            (Some(allowed), Some(also)) => allowed.retain(|value| also.binary_search(value).is_ok()),
            (allowed, Some(also)) => *allowed = Some(also),
            (_, None) => {}
        }
        self.denied.append(&mut other.denied);
        self.above = self.above.max(other.above);
        self.below = [self.below, other.below].into_iter().flatten().min();
    }

    fn matches(&self, value: Option<&str>) -> bool {
        let Some(value) = value else { return !self.present };
        let among = |values: &Vec<Box<str>>| values.binary_search_by(|known| (**known).cmp(value)).is_ok();
        let within = || {
            let number = value.parse::<i64>().ok();
            self.above.is_none_or(|above| number.is_some_and(|n| n > above))
                && self.below.is_none_or(|below| number.is_some_and(|n| n < below))
        };
        !self.absent
            && self.allowed.as_ref().is_none_or(among)
            && !among(&self.denied)
            && (self.above.or(self.below).is_none() || within())
    }
}

impl Rule {
    fn new(mut bounds: Bounds) -> Rule {
        bounds.denied.sort_unstable();
        let plain = bounds.denied.is_empty() && bounds.above.or(bounds.below).is_none() && !bounds.absent;
        match bounds.allowed.as_deref_mut() {
            Some([value]) if plain => Rule::Is(std::mem::take(value)),
            _ => Rule::Bounds(Box::new(bounds)),
        }
    }

    fn into_bounds(self) -> Bounds {
        match self {
            Rule::Is(value) => Bounds::new(Operator::In, vec![value]),
            Rule::Bounds(bounds) => *bounds,
        }
    }

    /// Whether a missing label fails it.
    fn needs_label(&self) -> bool {
        match self {
            Rule::Is(_) => true,
            Rule::Bounds(bounds) => bounds.present,
        }
    }

    fn matches(&self, value: Option<&str>) -> bool {
        match self {
            Rule::Is(wanted) => value == Some(&**wanted),
            Rule::Bounds(bounds) => bounds.matches(value),
        }
    }
}

/// So many rules are looked up one by one; with more, an object's labels are gone through once.
const FEW: usize = 8;

/// All requirements must hold; none at all matches everything. An object costs as much as it has labels, however long the
/// selector is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    /// One for each key, sorted by it.
    rules: Box<[(Box<str>, Rule)]>,
}

impl Selector {
    /// A selector of these requirements.
    pub fn new(requirements: impl IntoIterator<Item = Requirement>) -> Selector {
        Selector::default().and(requirements)
    }

    /// Parses `a=b,c in (d,e),!f`.
    ///
    /// # Errors
    /// Upstream's text for what is wrong.
    pub fn parse(text: &str) -> Result<Selector, String> {
        Ok(Selector::new(parse::requirements(text)?))
    }

    /// `None` selects nothing: that is what a missing label selector means, or one with an unknown operator.
    pub fn of_label_selector(selector: Option<&LabelSelector>) -> Option<Selector> {
        let selector = selector?;
        let expressions = selector.match_expressions.iter().flatten().map(|expression| {
            Some(Requirement {
                key: expression.key.as_str().into(),
                operator: Operator::of_labels(&expression.operator)?,
                values: expression.values.iter().flatten().map(|value| value.as_str().into()).collect(),
            })
        });
        let labels = selector.match_labels.iter().flatten().map(|(key, value)| Some(equals(key, value)));
        Some(Selector::new(labels.chain(expressions).collect::<Option<Vec<_>>>()?))
    }

    /// The same of a `metav1.LabelSelector` in JSON.
    pub fn from_json(selector: &Value) -> Option<Selector> {
        let expressions = selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten();
        let expressions = expressions.map(|expression| {
            let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
            Some(Requirement {
                key: expression.get("key")?.as_str()?.into(),
                operator: Operator::of_labels(expression.get("operator")?.as_str()?)?,
                values: values.filter_map(Value::as_str).map(Box::from).collect(),
            })
        });
        let labels = selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten();
        let labels = labels.map(|(key, value)| Some(equals(key, value.as_str().unwrap_or_default())));
        Some(Selector::new(labels.chain(expressions).collect::<Option<Vec<_>>>()?))
    }

    /// A map of labels, all of which must be equal.
    pub fn of_map<'a>(map: impl IntoIterator<Item = (&'a String, &'a String)>) -> Selector {
        Selector::new(map.into_iter().map(|(key, value)| equals(key, value)))
    }

    /// All of these labels must be equal.
    pub fn of_labels(labels: &Labels) -> Selector {
        Selector::new(labels.iter().map(|(key, value)| equals(key, value)))
    }

    /// A map of labels as it stands in an object's bytes.
    pub fn of_map_json(json: &str) -> Option<Selector> {
        let map: BTreeMap<String, String> = serde_json::from_str(json).ok()?;
        Some(Selector::of_map(&map))
    }

    /// A `metav1.LabelSelector` as it stands in an object's bytes.
    pub fn of_label_selector_json(json: &str) -> Option<Selector> {
        let selector: LabelSelector = serde_json::from_str(json).ok()?;
        Selector::of_label_selector(Some(&selector))
    }

    /// This selector with further requirements.
    pub fn and(self, further: impl IntoIterator<Item = Requirement>) -> Selector {
        let own = self.rules.into_iter().map(|(key, rule)| (key, rule.into_bounds()));
        let further = further.into_iter().map(|one| (one.key, Bounds::new(one.operator, one.values)));
        let mut all: Vec<(Box<str>, Bounds)> = own.chain(further).collect();
        all.order_by(|one, other| one.0.cmp(&other.0));
        all.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            if same {
                kept.1.merge(std::mem::take(&mut next.1));
            }
            same
        });
        Selector { rules: all.into_iter().map(|(key, bounds)| (key, Rule::new(bounds))).collect() }
    }

    /// Whether all requirements hold.
    pub fn matches<L: Lookup + ?Sized>(&self, labels: &L) -> bool {
        crate::budget::checkpoint();
        if self.rules.len() <= FEW {
            return self.rules.iter().all(|(key, rule)| rule.matches(labels.lookup(key)));
        }
        let mut missing = self.rules.iter().filter(|(_, rule)| rule.needs_label()).count();
        let mut check = |key: &str, value: &str| {
            let Ok(at) = self.rules.binary_search_by(|(known, _)| (**known).cmp(key)) else { return true };
            let rule = &self.rules[at].1;
            missing = missing.saturating_sub(usize::from(rule.needs_label()));
            rule.matches(Some(value))
        };
        labels.all(&mut check) && missing == 0
    }

    /// Whether this selects everything.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }
}

/// A selector in the syntax of `labelSelector=`.
pub fn format(selector: &LabelSelector) -> String {
    let labels = selector.match_labels.iter().flatten().map(|(key, value)| (key.as_str(), value.as_str()));
    let expressions = selector.match_expressions.iter().flatten().map(|expression| {
        let values = expression.values.iter().flatten().map(String::as_str).collect();
        (expression.key.as_str(), expression.operator.as_str(), values)
    });
    write(labels, expressions)
}

/// The same of a selector in JSON, or of a plain map of labels.
pub fn format_json(selector: &Value) -> String {
    let own = |key: &str| selector.get(key).filter(|own| own.is_object() || own.is_array());
    let is_object = own("matchLabels").or(own("matchExpressions")).is_some();
    let labels = if is_object { own("matchLabels") } else { Some(selector) }.and_then(Value::as_object);
    let labels = labels.into_iter().flatten().map(|(key, value)| (key.as_str(), text(value)));
    let expressions = own("matchExpressions").and_then(Value::as_array).into_iter().flatten().map(|expression| {
        let values = expression["values"].as_array().into_iter().flatten().map(text).collect();
        (text(&expression["key"]), text(&expression["operator"]), values)
    });
    write(labels, expressions)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn write<'a>(
    labels: impl Iterator<Item = (&'a str, &'a str)>,
    expressions: impl Iterator<Item = (&'a str, &'a str, Vec<&'a str>)>,
) -> String {
    let labels = labels.map(|(key, value)| (key, format!("{key}={value}")));
    let expressions = expressions.filter_map(|(key, operator, mut values)| {
        values.sort_unstable();
        let values = values.join(",");
        let text = match Operator::of_labels(operator)? {
            Operator::In => format!("{key} in ({values})"),
            Operator::NotIn => format!("{key} notin ({values})"),
            Operator::Exists => key.to_owned(),
            _ => format!("!{key}"),
        };
        Some((key, text))
    });
    let mut parts: Vec<(&str, String)> = labels.chain(expressions).collect();
    parts.order_by_key(|(key, _)| *key);
    parts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(",")
}

fn equals(key: &str, value: &str) -> Requirement {
    Requirement { key: key.into(), operator: Operator::In, values: vec![value.into()] }
}

#[cfg(test)]
#[path = "selector/tests.rs"]
mod tests;
