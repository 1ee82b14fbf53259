//! Policies and bindings as they are stored, compiled when the first request meets them.

use crate::expressions::{Declared, Variables, scope};
use crate::interfaces::GroupVersion;
use crate::matching::{Criteria, Rule};
use crate::webhooks::conditions::Conditions;
use crate::webhooks::hook::without_nulls;
use coracle_apimachinery::selector::Selector;
use coracle_cel::types::Type;
use coracle_cel::{Program, Scope};
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::OnceLock;

/// `MatchResources`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct MatchResources {
    match_policy: String,
    namespace_selector: Value,
    object_selector: Value,
    resource_rules: Vec<Rule>,
    exclude_resource_rules: Vec<Rule>,
}

impl MatchResources {
    fn criteria(self) -> Criteria {
        Criteria {
            rules: self.resource_rules,
            excluded: self.exclude_resource_rules,
            equivalent: self.match_policy != "Exact",
            namespaces: Selector::from_json(&self.namespace_selector),
            objects: Selector::from_json(&self.object_selector),
        }
    }
}

/// `ParamKind`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ParamKind {
    api_version: String,
    kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    failure_policy: String,
    param_kind: Option<ParamKind>,
    match_constraints: MatchResources,
    match_conditions: Vec<Value>,
    variables: Vec<Variable>,
    validations: Vec<Validation>,
    audit_annotations: Vec<AuditAnnotation>,
    mutations: Vec<Mutation>,
    reinvocation_policy: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Variable {
    name: String,
    expression: String,
}

/// `Validation`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Validation {
    pub expression: String,
    pub message: String,
    pub message_expression: String,
    pub reason: String,
}

/// `AuditAnnotation`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditAnnotation {
    pub key: String,
    pub value_expression: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Mutation {
    patch_type: String,
    apply_configuration: Expression,
    json_patch: Expression,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Expression {
    expression: String,
}

/// How a mutation changes the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patch {
    /// The expression gives the fields that change, which are merged as by server-side apply.
    ApplyConfiguration,
    /// The expression gives a list of operations.
    JsonPatch,
}

/// A policy.
pub struct Policy {
    pub name: String,
    pub criteria: Criteria,
    /// The kind of parameters.
    pub param_kind: Option<GroupVersion>,
    pub ignores_failure: bool,
    pub is_reinvoked: bool,
    pub conditions: Conditions,
    pub validations: Vec<Validation>,
    pub annotations: Vec<AuditAnnotation>,
    /// Each with its expression.
    pub mutations: Vec<(Patch, String)>,
    variables: Vec<Variable>,
    compiled: OnceLock<Compiled>,
}

/// An expression, or what is wrong with it.
type Compilation = Result<Program, String>;

/// The expressions of a policy.
pub struct Compiled {
    pub variables: Variables,
    /// One for each validation: its expression, and its message if that is one.
    pub validations: Vec<(Compilation, Option<Compilation>)>,
    pub annotations: Vec<Compilation>,
    pub mutations: Vec<Compilation>,
}

impl Policy {
    /// Reads a stored policy of either kind; none when it cannot be one.
    pub fn new(object: &Value) -> Option<Policy> {
        let spec: Spec = serde_json::from_value(without_nulls(object["spec"].clone())).ok()?;
        let ignores_failure = spec.failure_policy == "Ignore";
        let mutations = spec.mutations.into_iter().map(|own| match own.patch_type.as_str() {
            "JSONPatch" => (Patch::JsonPatch, own.json_patch.expression),
            _ => (Patch::ApplyConfiguration, own.apply_configuration.expression),
        });
        Some(Policy {
            name: object["metadata"]["name"].as_str()?.to_owned(),
            criteria: spec.match_constraints.criteria(),
            conditions: Conditions::new(&spec.match_conditions, ignores_failure, spec.param_kind.is_some()),
            param_kind: spec.param_kind.map(|own| GroupVersion::parse(&own.api_version, &own.kind)),
            ignores_failure,
            is_reinvoked: spec.reinvocation_policy == "IfNeeded",
            validations: spec.validations,
            annotations: spec.audit_annotations,
            variables: spec.variables,
            mutations: mutations.collect(),
            compiled: OnceLock::new(),
        })
    }

    /// The compiled expressions.
    pub fn compiled(&self) -> &Compiled {
        self.compiled.get_or_init(|| self.compile(&Type::Dyn, &Type::Dyn).0)
    }

    /// Compiles for objects and parameters of these types; also gives what is wrong with variables, by their names.
    pub fn compile(&self, object: &Type, params: &Type) -> (Compiled, HashMap<String, String>) {
        self.compile_in(&|declared| scope(declared, object, params))
    }

    /// As [`Policy::compile`], for a policy that is about to be stored.
    pub fn compile_new(&self) -> (Compiled, HashMap<String, String>) {
        self.compile_in(&|declared| scope(declared, &Type::Dyn, &Type::Dyn).for_new_expressions())
    }

    fn compile_in(&self, scope: &dyn Fn(Declared) -> Scope) -> (Compiled, HashMap<String, String>) {
        let patches = !self.mutations.is_empty();
        let declared = Declared { params: self.param_kind.is_some(), authorizer: true, patches };
        let (mut variables, mut faults) = (Variables::default(), HashMap::new());
        let mut all = scope(declared);
        let mut quiet = scope(Declared { authorizer: false, ..declared });
        for own in &self.variables {
            match Program::compile(&own.expression, &all) {
                Ok(program) => {
                    let ty = program.ty.clone();
                    let name = variables.add(&own.name, program);
                    (all, quiet) = (all.with(&name, ty.clone()), quiet.with(&name, ty));
                }
                // Whatever mentions it fails in its turn, with its name.
                Err(text) => drop(faults.insert(own.name.clone(), text)),
            }
        }
        let compile = |text: &String| Program::compile(text, &all);
        let message = |own: &Validation| {
            let text = Some(&own.message_expression).filter(|text| !text.is_empty())?;
            Some(Program::compile(text, &quiet))
        };
        let compiled = Compiled {
            validations: self.validations.iter().map(|own| (compile(&own.expression), message(own))).collect(),
            annotations: self.annotations.iter().map(|own| compile(&own.value_expression)).collect(),
            mutations: self.mutations.iter().map(|(_, text)| compile(text)).collect(),
            variables,
        };
        (compiled, faults)
    }
}

/// `ParamRef`
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ParamRef {
    pub name: String,
    pub namespace: String,
    pub selector: Option<Value>,
    pub parameter_not_found_action: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BindingSpec {
    policy_name: String,
    param_ref: Option<ParamRef>,
    match_resources: Option<MatchResources>,
    validation_actions: Vec<String>,
}

/// A binding: without one a policy does nothing.
pub struct Binding {
    pub name: String,
    pub policy: String,
    pub param_ref: Option<ParamRef>,
    /// None matches whatever the policy does.
    pub criteria: Option<Criteria>,
    /// `Deny`, `Warn`, `Audit`
    pub actions: Vec<String>,
}

impl Binding {
    /// Reads a stored binding; none when it cannot be one.
    pub fn new(object: &Value) -> Option<Binding> {
        let spec: BindingSpec = serde_json::from_value(without_nulls(object["spec"].clone())).ok()?;
        Some(Binding {
            name: object["metadata"]["name"].as_str()?.to_owned(),
            policy: spec.policy_name,
            param_ref: spec.param_ref,
            criteria: spec.match_resources.map(MatchResources::criteria),
            actions: spec.validation_actions,
        })
    }
}
