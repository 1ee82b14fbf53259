//! What CEL sees in match conditions and policies: the request, its objects, the namespace, parameters, the caller's rights, and the
//! variables that a policy defines.

use super::interfaces::Form;
use super::webhooks::Objects;
use super::webhooks::review::request_value;
use super::{Request, World};
use coracle_apimachinery::status::Status;
use coracle_auth::{Attributes, Identity, UserInfo};
use coracle_cel::types::{Field, Object, Type};
use coracle_cel::value::Value as Cel;
use coracle_cel::{Budget, Failure, Host, Program, Scope};
use coracle_storage::heavy;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::pin::pin;

/// The most that all expressions of a policy may cost with one of its parameters (upstream's `RuntimeCELCostBudget`).
pub const POLICY_BUDGET: u64 = 10_000_000;
/// The most that all match conditions of a webhook or policy may cost.
pub const CONDITIONS_BUDGET: u64 = 2_500_000;

/// Which variables there are besides those that there always are.
#[derive(Clone, Copy, Debug, Default)]
pub struct Declared {
    pub params: bool,
    pub authorizer: bool,
    /// Whether objects and patches can be written.
    pub patches: bool,
}

fn strings(names: &'static [&'static str]) -> impl Iterator<Item = (&'static str, Type)> {
    names.iter().map(|name| (*name, Type::STRING))
}

/// An object whose fields expressions reach by their own names: `request.namespace`.
fn object(name: &str, fields: impl IntoIterator<Item = (&'static str, Type)>) -> Type {
    let field = |(name, ty): (&str, Type)| (name.to_owned(), Field { json: name.to_owned(), ty });
    Type::Object(Object { name: name.to_owned(), fields: fields.into_iter().map(field).collect() }.into())
}

/// `request`: an `AdmissionRequest` without the objects.
fn request_type() -> Type {
    let kind = || object("kubernetes.GroupVersionKind", strings(&["group", "version", "kind"]));
    let resource = || object("kubernetes.GroupVersionResource", strings(&["group", "version", "resource"]));
    let user = [("groups", Type::list(Type::STRING)), ("extra", Type::map(Type::list(Type::STRING)))];
    let user = object("kubernetes.UserInfo", strings(&["username", "uid"]).chain(user));
    let fields = [
        ("kind", kind()),
        ("requestKind", kind()),
        ("resource", resource()),
        ("requestResource", resource()),
        ("userInfo", user),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    let texts = strings(&["subResource", "requestSubResource", "name", "namespace", "operation"]);
    object("kubernetes.AdmissionRequest", texts.chain(fields))
}

/// `namespaceObject`: a Namespace without what changes often.
fn namespace_type() -> Type {
    let metadata = [
        ("labels", Type::map(Type::STRING)),
        ("annotations", Type::map(Type::STRING)),
        ("creationTimestamp", Type::Timestamp),
        ("deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        ("finalizers", Type::list(Type::STRING)),
    ];
    let texts = strings(&["name", "generateName", "namespace", "UID", "resourceVersion"]);
    let metadata = object("kubernetes.NamespaceMetadata", texts.chain(metadata));
    let texts = strings(&["status", "type", "message", "reason"]);
    let condition = object("kubernetes.NamespaceCondition", texts.chain([("lastTransitionTime", Type::Timestamp)]));
    let spec = object("kubernetes.NamespaceSpec", [("finalizers", Type::list(Type::STRING))]);
    let status = [("conditions", Type::list(condition)), ("phase", Type::STRING)];
    let status = object("kubernetes.NamespaceStatus", status);
    object("kubernetes.Namespace", [("metadata", metadata), ("spec", spec), ("status", status)])
}

/// The names that expressions may use. `object` is the type of the objects, `Dyn` unless types are to be checked.
pub fn scope(declared: Declared, object: &Type, params: &Type) -> Scope {
    let mut scope = Scope::default()
        .with("object", object.clone())
        .with("oldObject", object.clone())
        .with("request", request_type())
        .with("namespaceObject", namespace_type());
    if declared.params {
        scope = scope.with("params", params.clone());
    }
    if declared.authorizer {
        scope = scope
            .with("authorizer", Type::Opaque("authorizer"))
            .with("authorizer.requestResource", Type::Opaque("resourceCheck"));
    }
    if declared.patches {
        scope = scope.with("Object{}", Type::Dyn).with("JSONPatch{}", Type::Dyn);
    }
    scope
}

/// What `variables` has in a policy, each defined over those before it.
#[derive(Debug, Default)]
pub struct Variables {
    /// `variables.x`, and where it is among the programs.
    names: HashMap<String, usize>,
    programs: Vec<Program>,
}

impl Variables {
    /// Adds a variable; gives the name that expressions have for it.
    pub fn add(&mut self, name: &str, program: Program) -> String {
        let name = format!("variables.{name}");
        self.names.insert(name.clone(), self.programs.len());
        self.programs.push(program);
        name
    }

    /// The variables that a program needs, in the order in which they can be computed.
    fn needs(&self, program: &Program) -> Vec<usize> {
        let mut needed = BTreeSet::new();
        let mut open: Vec<&Program> = vec![program];
        while let Some(program) = open.pop() {
            for index in program.names().filter_map(|name| self.names.get(name)) {
                if needed.insert(*index) {
                    open.push(&self.programs[*index]);
                }
            }
        }
        needed.into_iter().collect()
    }
}

/// What expressions may cost on an async worker; a hundred nanoseconds a unit.
const QUICK: u64 = 20_000;

/// How much longer expressions may run where they run now.
pub struct TimeSlice {
    left: Cell<u64>,
    is_cut: Cell<bool>,
}

/// Runs expressions: at once when they are cheap, as most are, and otherwise again from the beginning where they hold nobody up.
async fn run<T: Send>(work: impl Fn(&TimeSlice) -> T + Sync) -> T {
    let pace = |left| TimeSlice { left: Cell::new(left), is_cut: Cell::new(false) };
    let quick = {
        let quick = pace(QUICK);
        let result = work(&quick);
        (!quick.is_cut.get()).then_some(result)
    };
    match quick {
        Some(result) => result,
        None => heavy::run(heavy::SLOW, pin!(async { work(&pace(u64::MAX)) })).await,
    }
}

/// The values of one request, for any number of expressions.
pub struct Facts<'a> {
    pub pace: &'a TimeSlice,
    pub object: &'a Value,
    pub old: &'a Value,
    /// See [`super::webhooks::review::request_value`].
    pub request: &'a Value,
    pub namespace: &'a Value,
    pub params: &'a Value,
    pub rights: &'a Rights<'a>,
    pub variables: &'a Variables,
    /// Values of the variables that were needed so far.
    pub known: RefCell<Vec<Option<Result<Cel<'a>, Failure>>>>,
    pub types: &'a Types,
}

/// Types by which values are read.
pub struct Types {
    pub request: Type,
    pub namespace: Type,
    pub any: Type,
}

impl Default for Types {
    fn default() -> Types {
        Types { request: request_type(), namespace: namespace_type(), any: Type::Dyn }
    }
}

impl<'a> Facts<'a> {
    /// The value of an expression. What it costs is taken from `budget`, of which it gets at most what one expression may cost.
    ///
    /// # Errors
    /// It fails, or costs too much.
    pub fn evaluate(&self, program: &Program, budget: &mut Budget) -> Result<Cel<'a>, Failure> {
        let allowed = budget.left().min(Budget::PER_CALL);
        let before = allowed.min(self.pace.left.get());
        let mut own = Budget::new(before);
        // One after the other rather than when they are read: a long chain of them would need as much stack.
        for index in self.variables.needs(program) {
            if self.known.borrow().get(index).is_none_or(Option::is_none) {
                let value = self.run(&self.variables.programs[index], &mut own);
                let mut known = self.known.borrow_mut();
                known.resize(self.variables.programs.len(), None);
                known[index] = Some(value);
            }
        }
        let value = self.run(program, &mut own);
        let spent = before - own.left();
        self.pace.left.set(self.pace.left.get() - spent);
        if matches!(value, Err(Failure::Exceeded)) && before < allowed {
            self.pace.is_cut.set(true);
        }
        budget.spend(spent)?;
        value
    }

    fn run(&self, program: &Program, budget: &mut Budget) -> Result<Cel<'a>, Failure> {
        program.evaluate(&|name: &str, _: &mut Budget| self.variable(name), Some(self.rights), budget)
    }

    fn variable(&self, name: &str) -> Result<Option<Cel<'a>>, Failure> {
        Ok(Some(match name {
            "object" => Cel::of(self.object, &self.types.any),
            "oldObject" => Cel::of(self.old, &self.types.any),
            "request" => Cel::of(self.request, &self.types.request),
            "namespaceObject" => Cel::of(self.namespace, &self.types.namespace),
            "params" => Cel::of(self.params, &self.types.any),
            "authorizer" => Cel::Host(json!({}).into()),
            "authorizer.requestResource" => Cel::Host(self.rights.resource.clone().into()),
            name => {
                let known = self.known.borrow();
                let value = self.variables.names.get(name).and_then(|index| known.get(*index)?.clone());
                return value.transpose();
            }
        }))
    }
}

/// What the caller may do: the variable `authorizer`.
pub struct Rights<'a> {
    world: &'a World,
    identity: &'a Identity,
    /// The resource of the request.
    resource: Value,
}

impl<'a> Rights<'a> {
    pub fn new(world: &'a World, request: &Request<'a>) -> Rights<'a> {
        let resource = json!({
            "group": request.group, "resource": request.resource, "subresource": request.subresource,
            "namespace": request.namespace, "name": request.name,
        });
        Rights { world, identity: request.identity, resource }
    }
}

impl Host for Rights<'_> {
    fn authorize(&self, check: &Value) -> Value {
        let text = |key: &str| check[key].as_str().unwrap_or_default();
        let is_resource = !text("resource").is_empty();
        let attributes = Attributes {
            verb: text("verb"),
            group: text("group"),
            version: "*",
            resource: text("resource"),
            subresource: text("subresource"),
            name: text("name"),
            namespace: text("namespace"),
            path: text("path"),
            is_resource,
            field_selector: text("fieldSelector"),
            label_selector: text("labelSelector"),
        };
        let account = text("user").strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        let account = account.map(|(namespace, name)| UserInfo::service_account(namespace, name, ""));
        let decision =
            self.world.authorizer.authorize_user(account.as_ref().unwrap_or(self.identity.user()), &attributes);
        json!({ "allowed": decision.allowed, "reason": decision.reason })
    }
}

/// What expressions are about: a request in one form.
pub struct Context<'a> {
    world: &'a World,
    request: &'a Request<'a>,
    pub objects: Objects,
    /// See [`request_value`].
    pub about: Value,
    namespace: Value,
    types: Types,
}

impl<'a> Context<'a> {
    /// Gathers what match conditions of webhooks may read. `own` is the form of the request, `form` that which matched.
    ///
    /// # Errors
    /// The object cannot be converted.
    pub async fn new(
        world: &'a World,
        request: &'a Request<'a>,
        own: &Form,
        form: &Form,
    ) -> Result<Context<'a>, Status> {
        let (objects, about) = (Objects::of(request, form).await?, request_value(request, own, form));
        Ok(Context { world, request, objects, about, namespace: Value::Null, types: Types::default() })
    }

    /// The same with the namespace of the request, which policies may read.
    ///
    /// # Errors
    /// It does not exist.
    pub fn with_namespace(mut self) -> Result<Context<'a>, Status> {
        let name = self.request.namespace;
        // Namespaces are in no namespace, although their requests say so.
        if !name.is_empty() && !self.request.is("", "namespaces") {
            let found: Option<Value> = self.world.get("", "namespaces", "", name)?;
            self.namespace = found.ok_or_else(|| Status::not_found("", "namespaces", name))?;
        }
        Ok(self)
    }

    /// Runs expressions that may read parameters and variables.
    pub async fn run<T: Send>(
        &self,
        variables: &Variables,
        params: &Value,
        work: impl Fn(&Facts<'_>) -> T + Sync,
    ) -> T {
        let rights = Rights::new(self.world, self.request);
        let work = |pace: &TimeSlice| {
            work(&Facts {
                pace,
                object: &self.objects.new,
                old: &self.objects.old,
                request: &self.about,
                namespace: &self.namespace,
                params,
                rights: &rights,
                variables,
                known: RefCell::default(),
                types: &self.types,
            })
        };
        run(work).await
    }
}
