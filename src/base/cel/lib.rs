//! CEL, the Common Expression Language, as Kubernetes uses it: rules of custom resources, admission policies, conditions.
//!
//! ```
//! use coracle_cel::{Budget, Program, Scope, types::Type, value::Value};
//!
//! let scope = Scope::default().with("self", Type::Int);
//! let rule = Program::compile("self > 0", &scope).unwrap();
//! let self_ = |name: &str, _: &mut Budget| Ok((name == "self").then_some(Value::Int(7)));
//! assert!(matches!(rule.evaluate(&self_, None, &mut Budget::per_call()), Ok(Value::Bool(true))));
//! ```
//!
//! Whatever an expression does, it ends: compilation knows the most it can cost ([`Program::cost`]), evaluation stops when its
//! [`Budget`] is spent, and no tree is deeper than walks can bear. Functions of Kubernetes' libraries are those of `kube-cel`.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`lex`], [`parse`], [`ast`] | text to a tree, macros included |
//! | [`types`] | types with their largest sizes |
//! | [`library`] | all functions: signatures and costs |
//! | `check` | names, types, the worst cost |
//! | [`value`], [`compare`] | views of JSON and what expressions make of them |
//! | `eval`, `functions`, `foreign`, `patterns`, `url` | evaluation; what functions do |
//! | [`initializer`] | the type names in what a mutation makes |
//! | [`device`] | selectors of dynamic resource allocation |
#![forbid(unsafe_code)]

pub mod ast;
mod check;
pub mod compare;
pub mod device;
mod eval;
mod foreign;
mod functions;
pub mod initializer;
pub mod lex;
pub mod library;
pub mod parse;
mod patterns;
pub mod types;
mod url;
pub mod value;

use coracle_apimachinery::kubernetes;
use eval::Evaluator;
pub use eval::Variables;
use std::collections::{BTreeMap, BTreeSet};
use types::Type;
use value::Value;

/// Bytes of stack that threads need which compile and evaluate expressions: the deepest take more than the usual two megabytes, and
/// a stack that overflows ends the process.
pub const STACK_SIZE: usize = 8 * 1024 * 1024;

/// The names that an expression may use.
#[derive(Debug, Default)]
pub struct Scope {
    names: BTreeMap<String, Type>,
    is_for_new: bool,
    /// The most elements of a `dyn` value, where that is less than a request can hold.
    dyn_max: Option<u64>,
}

impl Scope {
    /// Declares a name. One with dots (`variables.x`) comes before the field of that name. `Object{}` lets expressions make
    /// objects whose names begin with `Object`.
    pub fn with(mut self, name: &str, ty: Type) -> Scope {
        self.names.insert(name.to_owned(), ty);
        self
    }

    /// The scope of an expression that is about to be stored. As in upstream, it lacks the functions that the minor version
    /// before this one cannot compile. Other scopes have all functions.
    #[must_use]
    pub fn for_new_expressions(self) -> Scope {
        Scope { is_for_new: true, ..self }
    }

    /// Whether expressions may use what this minor version added.
    fn offers(&self, minor: u32) -> bool {
        !self.is_for_new || minor < kubernetes::MINOR
    }

    /// Whether expressions can make objects of this type.
    fn has_initializer(&self, name: &str) -> bool {
        self.names.contains_key(&format!("{}{{}}", name.split('.').next().unwrap_or_default()))
    }

    /// The most elements of a value of this type.
    fn size(&self, ty: &Type) -> u64 {
        match (ty, self.dyn_max) {
            (Type::Dyn, Some(max)) => max,
            (Type::Optional(inner), _) => self.size(inner),
            _ => ty.max(),
        }
    }
}

/// Why an evaluation has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The budget is spent.
    #[error("operation cancelled: actual cost limit exceeded")]
    Exceeded,
    /// The arguments match no signature of the operator or function.
    #[error("no such overload")]
    NoSuchOverload,
    /// `no such key: x`, `division by zero`, ...
    #[error("{0}")]
    Error(String),
}

/// What evaluations may cost; about 100 ns each.
#[derive(Debug)]
pub struct Budget {
    left: u64,
    /// Elements checked that are not paid for yet.
    steps: u64,
}

impl Budget {
    /// Upstream's limit of one evaluation.
    pub const PER_CALL: u64 = 1_000_000;

    /// A budget of so many units.
    pub fn new(units: u64) -> Budget {
        Budget { left: units, steps: 0 }
    }

    /// The budget of one evaluation.
    pub fn per_call() -> Budget {
        Budget::new(Budget::PER_CALL)
    }

    /// What is left.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Pays for one element that is checked: ten cost one unit.
    ///
    /// # Errors
    /// See [`Budget::spend`].
    pub fn step(&mut self) -> Result<(), Failure> {
        self.steps += 1;
        if self.steps < 10 {
            return Ok(());
        }
        self.steps = 0;
        self.spend(1)
    }

    /// Takes units.
    ///
    /// # Errors
    /// There are not so many.
    pub fn spend(&mut self, units: u64) -> Result<(), Failure> {
        coracle_apimachinery::budget::checkpoint();
        match self.left.checked_sub(units) {
            Some(left) => {
                self.left = left;
                Ok(())
            }
            None => {
                self.left = 0;
                Err(Failure::Exceeded)
            }
        }
    }
}

/// Who answers what `authorizer` is asked.
pub trait Host: Sync {
    /// Decides on `{"group", "resource", "subresource", "namespace", "name", "path", "verb", "user", ...}`, as far as they were
    /// said; answers `{"allowed", "reason", "error"}`.
    fn authorize(&self, check: &serde_json::Value) -> serde_json::Value;
}

/// An expression that can be evaluated.
#[derive(Debug)]
pub struct Program {
    expr: ast::Expr,
    /// The type of its value.
    pub ty: Type,
    /// The most that one evaluation can cost, by the sizes that the types allow.
    pub cost: u64,
    used: BTreeSet<String>,
    /// Those of them that have dots.
    qualified: BTreeSet<String>,
}

impl Program {
    /// Reads and checks an expression.
    ///
    /// # Errors
    /// What is wrong and where, as upstream prints it.
    pub fn compile(source: &str, scope: &Scope) -> Result<Program, String> {
        let shown = |error: parse::SyntaxError| error.render(source);
        let expr = parse::parse(source).map_err(shown)?;
        let mut checker = check::Checker::new(scope);
        let checked = checker.check(&expr).map_err(shown)?;
        let qualified = checker.used.iter().filter(|name| name.contains('.')).cloned().collect();
        Ok(Program { expr, ty: checked.ty, cost: checked.cost, used: checker.used, qualified })
    }

    /// Whether the expression uses a declared name.
    pub fn uses(&self, name: &str) -> bool {
        self.used.contains(name)
    }

    /// The declared names that the expression uses.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.used.iter().map(String::as_str)
    }

    /// The value of the expression.
    ///
    /// # Errors
    /// See [`Failure`].
    pub fn evaluate<'a>(
        &self,
        variables: &Variables<'_, 'a>,
        host: Option<&dyn Host>,
        budget: &mut Budget,
    ) -> Result<Value<'a>, Failure> {
        let mut evaluator = Evaluator { variables, qualified: &self.qualified, host, budget, locals: Vec::new() };
        evaluator.eval(&self.expr)
    }
}

#[cfg(test)]
mod tests;
