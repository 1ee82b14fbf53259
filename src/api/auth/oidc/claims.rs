//! From the claims of a token whose signature is good to a user. Pure.

use coracle_apimachinery::clock;
use coracle_apimachinery::names;
use coracle_cel::types::Type;
use serde_json::{Value, json};

use crate::UserInfo;
use crate::component_config::Section;
use crate::expression::{Expression, Variable};

/// Seconds by which the issuer's clock may be ahead, as in upstream.
const LEEWAY: f64 = 60.0;

/// Audiences, validation rules and mappings of one JWT authenticator.
pub struct ClaimRules {
    audiences: Vec<String>,
    claim_rules: Vec<Rule>,
    username: Mapping,
    groups: Option<Mapping>,
    uid: Option<Mapping>,
    extra: Vec<(String, Expression)>,
    user_rules: Vec<Rule>,
}

enum Mapping {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

enum Rule {
    Claim { name: String, value: String },
    Expression { condition: Expression, message: String },
}

impl ClaimRules {
    /// Of an item of `jwt`.
    pub fn parse(section: &Section<'_>) -> Result<ClaimRules, String> {
        let (issuer, mappings) = (section.get("issuer"), section.get("claimMappings"));
        mappings.only(&["username", "groups", "uid", "extra"])?;
        let audiences = issuer.get("audiences").strings()?;
        issuer.get("audiences").require(!audiences.is_empty(), "at least one is required")?;
        issuer.get("audienceMatchPolicy").one_of(if audiences.len() > 1 {
            &["MatchAny"]
        } else {
            &["MatchAny", ""]
        })?;
        let rules = |name: &str, variable| -> Result<Vec<Rule>, String> {
            section.get(name).items()?.iter().map(|rule| Rule::parse(rule, variable)).collect()
        };
        let username = mappings.get("username");
        let parsed = ClaimRules {
            audiences,
            claim_rules: rules("claimValidationRules", Variable::Claims)?,
            username: Mapping::parse(&username, true, &Type::STRING)?
                .ok_or_else(|| username.error("claim or expression is required"))?,
            groups: Mapping::parse(&mappings.get("groups"), true, &Type::Dyn)?,
            uid: Mapping::parse(&mappings.get("uid"), false, &Type::STRING)?,
            extra: parse_extra(&mappings.get("extra"))?,
            user_rules: rules("userValidationRules", Variable::User)?,
        };
        let why =
            "uses claims.email, so this expression, a claim validation rule or an extra must use claims.email_verified";
        username.require(!parsed.trusts_any_email(), why)?;
        Ok(parsed)
    }

    fn trusts_any_email(&self) -> bool {
        let Mapping::Expression(username) = &self.username else { return false };
        let selects = |expression: &Expression, claim: &str| {
            let mut fields = expression.source.split("claims.").skip(1).map(|rest| rest.trim_start_matches('?'));
            fields.any(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next() == Some(claim))
        };
        let conditions = self.claim_rules.iter().filter_map(|rule| match rule {
            Rule::Expression { condition, .. } => Some(condition),
            Rule::Claim { .. } => None,
        });
        let mut all = conditions.chain(self.extra.iter().map(|(_, value)| value)).chain([username]);
        selects(username, "email") && !all.any(|expression| selects(expression, "email_verified"))
    }

    /// The user that the claims stand for at `now` (seconds since 1970).
    ///
    /// # Errors
    /// The token is not for us or not for now, lacks a claim, or breaks a rule.
    pub fn user(&self, claims: &Value, now: f64) -> Result<UserInfo, String> {
        self.check(claims, now)?;
        let mut user = UserInfo { name: self.username.one(claims)?, ..UserInfo::default() };
        if user.name == self.username.prefix() {
            return Err("the username is empty".to_owned());
        }
        if let Some(groups) = &self.groups {
            let names = strings(&groups.value(claims)?, "groups")?;
            user.groups = names.iter().map(|name| format!("{}{name}", groups.prefix())).collect();
        }
        if let Some(uid) = &self.uid {
            user.uid = uid.one(claims)?;
        }
        for (key, expression) in &self.extra {
            user.extra.insert(key.clone(), strings(&expression.evaluate(claims)?, key)?);
        }
        user.extra.retain(|_, values| !values.is_empty());
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![format!("JTI={id}")]);
        }
        let value = json!({ "username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra });
        self.user_rules.iter().try_for_each(|rule| rule.check(&value))?;
        Ok(user)
    }

    fn check(&self, claims: &Value, now: f64) -> Result<(), String> {
        let audiences = strings(&claims["aud"], "aud")?;
        if !audiences.iter().any(|audience| self.audiences.contains(audience)) {
            return Err(format!("expected audience in {:?} got {audiences:?}", self.audiences));
        }
        if claims["exp"].as_f64().is_none_or(|end| end < now) {
            return Err("token is expired".to_owned());
        }
        if !claims["nbf"].is_null()
            && claims["nbf"].as_f64().is_none_or(|start| start > now + LEEWAY && !clock::is_behind())
        {
            return Err("token is not valid yet".to_owned());
        }
        let by_email = matches!(&self.username, Mapping::Claim { name, .. } if name == "email");
        if by_email && claims.get("email_verified").is_some_and(|verified| *verified != true) {
            return Err("email not verified".to_owned());
        }
        self.claim_rules.iter().try_for_each(|rule| rule.check(claims))
    }
}

impl Mapping {
    fn parse(section: &Section<'_>, prefixed: bool, result: &Type) -> Result<Option<Mapping>, String> {
        section.only(if prefixed { &["claim", "expression", "prefix"] } else { &["claim", "expression"] })?;
        let (claim, expression, prefix) = (section.get("claim"), section.get("expression"), section.get("prefix"));
        if expression.is_set() {
            section.require(!claim.is_set() && !prefix.is_set(), "expression excludes claim and prefix")?;
            return Ok(Some(Mapping::Expression(Expression::compile(&expression, Variable::Claims, result)?)));
        }
        if !claim.is_set() {
            return Ok(None);
        }
        prefix.require(!prefixed || !prefix.value.is_null(), "required with claim; \"\" for none")?;
        Ok(Some(Mapping::Claim { name: claim.text()?.to_owned(), prefix: prefix.text()?.to_owned() }))
    }

    fn prefix(&self) -> &str {
        if let Mapping::Claim { prefix, .. } = self { prefix } else { "" }
    }

    fn value(&self, claims: &Value) -> Result<Value, String> {
        match self {
            Mapping::Claim { name, .. } if claims[name].is_null() && !claims["_claim_names"][name].is_null() => {
                Err(format!("claim {name} is a distributed claim, which is not supported"))
            }
            Mapping::Claim { name, .. } => Ok(claims[name].clone()),
            Mapping::Expression(expression) => expression.evaluate(claims),
        }
    }

    fn one(&self, claims: &Value) -> Result<String, String> {
        match (self.value(claims)?, self) {
            (Value::String(text), _) => Ok(format!("{}{text}", self.prefix())),
            (_, Mapping::Claim { name, .. }) => Err(format!("claim {name} is missing or not a string")),
            (_, Mapping::Expression(expression)) => {
                Err(format!("expression '{}' must return a string", expression.source))
            }
        }
    }
}

impl Rule {
    fn parse(section: &Section<'_>, variable: Variable) -> Result<Rule, String> {
        let text = |name: &str| section.get(name).text().map(str::to_owned);
        if matches!(variable, Variable::Claims) && section.get("claim").is_set() {
            section.only(&["claim", "requiredValue"])?;
            return Ok(Rule::Claim { name: text("claim")?, value: text("requiredValue")? });
        }
        section.only(&["expression", "message"])?;
        let condition = Expression::compile(&section.get("expression"), variable, &Type::Bool)?;
        Ok(Rule::Expression { condition, message: text("message")? })
    }

    fn check(&self, input: &Value) -> Result<(), String> {
        match self {
            Rule::Claim { name, value } if input[name] != *value => {
                Err(format!("required claim {name} is not {value:?}"))
            }
            Rule::Expression { condition, message } if !condition.holds(input)? => {
                Err(format!("validation expression '{}' failed: {message}", condition.source))
            }
            _ => Ok(()),
        }
    }
}

fn parse_extra(section: &Section<'_>) -> Result<Vec<(String, Expression)>, String> {
    let mut extra: Vec<(String, Expression)> = Vec::new();
    for item in section.items()? {
        item.only(&["key", "valueExpression"])?;
        let field = item.get("key");
        let key = field.required()?;
        let is_path = names::domain_prefixed_path("key", key).is_empty() && key == key.to_lowercase();
        field.require(is_path, "expected a lower-case key such as \"example.com/team\"")?;
        let domain = format!(".{}", key.split('/').next().unwrap_or_default());
        field.require(!domain.ends_with(".k8s.io") && !domain.ends_with(".kubernetes.io"), "the domain is reserved")?;
        field.require(extra.iter().all(|(known, _)| known != key), "duplicate")?;
        extra.push((key.to_owned(), Expression::compile(&item.get("valueExpression"), Variable::Claims, &Type::Dyn)?));
    }
    Ok(extra)
}

/// Null, a string or a list of them, without the empty ones.
fn strings(value: &Value, what: &str) -> Result<Vec<String>, String> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let texts = items.iter().filter(|item| !item.is_null() && *item != "").map(|item| item.as_str().map(str::to_owned));
    texts.collect::<Option<_>>().ok_or_else(|| format!("{what} must be a string or a list of strings"))
}
