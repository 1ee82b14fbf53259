//! CEL expressions of the authentication and authorization configurations. Each sees one variable.

use coracle_cel::types::Type;
use coracle_cel::{Budget, Program, Scope, value};
use serde_json::Value;

use crate::component_config::Section;

/// What an expression is about.
#[derive(Clone, Copy)]
pub enum Variable {
    /// `claims`: the payload of a token.
    Claims,
    /// `user`: a UserInfo.
    User,
    /// `request`: the spec of a SubjectAccessReview.
    Request,
}

impl Variable {
    fn declaration(self) -> (&'static str, Type) {
        let strings = |names: &'static [&'static str]| names.iter().map(|name| (*name, Type::STRING));
        let list = Type::list(Type::STRING);
        let mut fields = vec![("uid", Type::STRING), ("groups", list.clone()), ("extra", Type::map(list))];
        match self {
            Variable::Claims => ("claims", Type::map(Type::Dyn)),
            Variable::User => {
                fields.push(("username", Type::STRING));
                ("user", Type::object("kubernetes.UserInfo", fields))
            }
            Variable::Request => {
                let resource = strings(&["namespace", "verb", "group", "version", "resource", "subresource", "name"]);
                let resource = resource.chain([("fieldSelector", Type::Dyn), ("labelSelector", Type::Dyn)]);
                fields.extend([
                    ("user", Type::STRING),
                    ("resourceAttributes", Type::object("kubernetes.ResourceAttributes", resource)),
                    (
                        "nonResourceAttributes",
                        Type::object("kubernetes.NonResourceAttributes", strings(&["path", "verb"])),
                    ),
                ]);
                ("request", Type::object("kubernetes.SubjectAccessReviewSpec", fields))
            }
        }
    }
}

/// A compiled expression.
pub struct Expression {
    pub source: String,
    variable: &'static str,
    program: Program,
}

impl Expression {
    /// Compiles the text of a field, which must be able to have a value of the type `result`.
    pub fn compile(field: &Section<'_>, variable: Variable, result: &Type) -> Result<Expression, String> {
        let (source, (variable, ty)) = (field.required()?.to_owned(), variable.declaration());
        let program =
            Program::compile(&source, &Scope::default().with(variable, ty)).map_err(|why| field.error(why))?;
        field.require(program.ty.fits(result), &format!("must evaluate to {result}"))?;
        Ok(Expression { source, variable, program })
    }

    /// Its value when the variable is `input`, within upstream's cost limit for one call.
    pub fn evaluate(&self, input: &Value) -> Result<Value, String> {
        let (mut budget, ty) = (Budget::per_call(), Type::Dyn);
        let variables = |name: &str, _: &mut Budget| Ok((name == self.variable).then(|| value::Value::of(input, &ty)));
        let result = self.program.evaluate(&variables, None, &mut budget).and_then(|value| value.to_json(&mut budget));
        result.map_err(|why| format!("expression '{}' resulted in error: {why}", self.source))
    }

    /// The same of a condition.
    pub fn holds(&self, input: &Value) -> Result<bool, String> {
        self.evaluate(input)?.as_bool().ok_or_else(|| format!("expression '{}' must return a boolean", self.source))
    }
}
