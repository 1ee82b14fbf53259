//! Which flow a request belongs to: the specs of FlowSchemas and PriorityLevelConfigurations in the form that decisions use.

use crate::value::{int, list, truth};
use coracle_apimachinery::json::text_at;
use coracle_auth::{Attributes, UserInfo};
use serde_json::Value;

/// Upstream's default of `matchingPrecedence`.
const DEFAULT_PRECEDENCE: i64 = 1000;

/// The spec of a FlowSchema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaSpec {
    /// Of all that match, the lowest decides.
    pub precedence: i64,
    /// Name of the priority level.
    pub level: String,
    pub distinguisher: Option<Distinguisher>,
    rules: Vec<Rule>,
}

/// What tells the flows of one FlowSchema apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distinguisher {
    ByUser,
    ByNamespace,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    paths: Vec<PathRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    AnyUser,
    User(String),
    AnyGroup,
    Group(String),
    /// All service accounts of a namespace: what their user names begin with.
    ServiceAccounts(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ResourceRule {
    verbs: Names,
    groups: Names,
    /// `resource` or `resource/subresource`.
    resources: Names,
    namespaces: Names,
    cluster_scope: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct PathRule {
    verbs: Names,
    paths: Vec<String>,
}

/// Names of which one must match; `*` alone matches everything.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Names {
    All,
    These(Vec<String>),
}

impl Names {
    fn of(object: &Value, pointer: &str) -> Names {
        let names = strings(object, pointer);
        if names == ["*"] { Names::All } else { Names::These(names) }
    }

    fn contain(&self, name: &str) -> bool {
        match self {
            Names::All => true,
            Names::These(names) => names.iter().any(|n| n == name),
        }
    }

    /// Whether `resource/subresource` is among them, without putting it together.
    fn contain_resource(&self, resource: &str, subresource: &str) -> bool {
        let Names::These(names) = self else { return true };
        names.iter().any(|name| match name.split_once('/') {
            Some((r, s)) => r == resource && s == subresource && !s.is_empty(),
            None => name == resource && subresource.is_empty(),
        })
    }
}

fn strings(object: &Value, pointer: &str) -> Vec<String> {
    list(object, pointer).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

impl SchemaSpec {
    /// Reads `spec` of a FlowSchema.
    pub fn new(spec: &Value) -> SchemaSpec {
        let distinguisher = match text_at(spec, "/distinguisherMethod/type") {
            "ByUser" => Some(Distinguisher::ByUser),
            "ByNamespace" => Some(Distinguisher::ByNamespace),
            _ => None,
        };
        SchemaSpec {
            precedence: int(spec, "/matchingPrecedence").unwrap_or(DEFAULT_PRECEDENCE),
            level: text_at(spec, "/priorityLevelConfiguration/name").to_owned(),
            distinguisher,
            rules: list(spec, "/rules").iter().map(Rule::new).collect(),
        }
    }

    /// Whether a request belongs to this schema.
    pub fn matches(&self, user: &UserInfo, request: &Attributes<'_>) -> bool {
        self.rules.iter().any(|rule| {
            rule.subjects.iter().any(|subject| subject.matches(user))
                && if request.is_resource {
                    rule.resources.iter().any(|r| r.matches(request))
                } else {
                    rule.paths.iter().any(|p| p.matches(request))
                }
        })
    }
}

impl Rule {
    fn new(rule: &Value) -> Rule {
        Rule {
            subjects: list(rule, "/subjects").iter().filter_map(Subject::new).collect(),
            resources: list(rule, "/resourceRules")
                .iter()
                .map(|r| ResourceRule {
                    verbs: Names::of(r, "/verbs"),
                    groups: Names::of(r, "/apiGroups"),
                    resources: Names::of(r, "/resources"),
                    namespaces: Names::of(r, "/namespaces"),
                    cluster_scope: truth(r, "/clusterScope"),
                })
                .collect(),
            paths: list(rule, "/nonResourceRules")
                .iter()
                .map(|r| PathRule { verbs: Names::of(r, "/verbs"), paths: strings(r, "/nonResourceURLs") })
                .collect(),
        }
    }
}

impl Subject {
    fn new(subject: &Value) -> Option<Subject> {
        Some(match text_at(subject, "/kind") {
            "User" => match text_at(subject, "/user/name") {
                "*" => Subject::AnyUser,
                name => Subject::User(name.to_owned()),
            },
            "Group" => match text_at(subject, "/group/name") {
                "*" => Subject::AnyGroup,
                name => Subject::Group(name.to_owned()),
            },
            "ServiceAccount" => {
                let prefix = format!("system:serviceaccount:{}:", text_at(subject, "/serviceAccount/namespace"));
                match text_at(subject, "/serviceAccount/name") {
                    "*" => Subject::ServiceAccounts(prefix),
                    name => Subject::User(prefix + name),
                }
            }
            _ => return None,
        })
    }

    fn matches(&self, user: &UserInfo) -> bool {
        match self {
            Subject::AnyUser | Subject::AnyGroup => true,
            Subject::User(name) => user.name == *name,
            Subject::Group(name) => user.in_group(name),
            Subject::ServiceAccounts(prefix) => user.name.starts_with(prefix),
        }
    }
}

impl ResourceRule {
    fn matches(&self, request: &Attributes<'_>) -> bool {
        self.verbs.contain(request.verb)
            && self.resources.contain_resource(request.resource, request.subresource)
            && self.groups.contain(request.group)
            && if request.namespace.is_empty() {
                self.cluster_scope
            } else {
                self.namespaces.contain(request.namespace)
            }
    }
}

impl PathRule {
    fn matches(&self, request: &Attributes<'_>) -> bool {
        self.verbs.contain(request.verb) && self.paths.iter().any(|path| path_matches(path, request.path))
    }
}

/// A path covers itself and everything below; `/a/*` is the same as `/a`, but for `/a` itself.
fn path_matches(rule: &str, path: &str) -> bool {
    if rule == "*" || rule == path {
        return true;
    }
    let prefix = rule.strip_suffix('*').unwrap_or(rule);
    let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
    path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
}

/// The spec of a PriorityLevelConfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelSpec {
    pub kind: LevelKind,
    /// Its share of the seats, relative to the shares of the other levels.
    pub shares: u32,
    /// How much of its seats others may borrow.
    pub lendable_percent: u32,
    /// How much it may borrow; none: as much as there is.
    pub borrowing_limit_percent: Option<u32>,
}

/// What a priority level does with requests beyond its seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LevelKind {
    /// It has no limit.
    Exempt,
    Reject,
    Queue(Queuing),
}

/// How a priority level queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queuing {
    pub queues: u32,
    /// How many queues one flow may use.
    pub hand_size: u32,
    pub length_limit: u32,
}

impl LevelSpec {
    /// Reads `spec` of a PriorityLevelConfiguration; none when it cannot be used.
    pub fn new(spec: &Value) -> Option<LevelSpec> {
        let number = |pointer: &str, default: u32| match int(spec, pointer) {
            None => Some(default),
            Some(value) => u32::try_from(value).ok(),
        };
        if text_at(spec, "/type") == "Exempt" {
            return Some(LevelSpec {
                kind: LevelKind::Exempt,
                shares: number("/exempt/nominalConcurrencyShares", 0)?,
                lendable_percent: number("/exempt/lendablePercent", 0)?,
                borrowing_limit_percent: None,
            });
        }
        let kind = match text_at(spec, "/limited/limitResponse/type") {
            "Reject" => LevelKind::Reject,
            "Queue" => {
                let queuing = Queuing {
                    queues: number("/limited/limitResponse/queuing/queues", 64)?,
                    hand_size: number("/limited/limitResponse/queuing/handSize", 8)?,
                    length_limit: number("/limited/limitResponse/queuing/queueLengthLimit", 50)?,
                };
                LevelKind::Queue(Some(queuing).filter(|q| super::shuffle::is_dealable(q.queues, q.hand_size))?)
            }
            _ => return None,
        };
        Some(LevelSpec {
            kind,
            shares: number("/limited/nominalConcurrencyShares", 30)?,
            lendable_percent: number("/limited/lendablePercent", 0)?,
            borrowing_limit_percent: match int(spec, "/limited/borrowingLimitPercent") {
                None => None,
                Some(value) => Some(u32::try_from(value).ok()?),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_path_covers_what_is_below_it() {
        for (rule, path, expected) in [
            ("*", "/x", true),
            ("/healthz", "/healthz", true),
            ("/healthz", "/healthz/ping", true),
            ("/healthz", "/healthzz", false),
            ("/openapi/*", "/openapi/v3", true),
            ("/openapi/*", "/openapi", false),
        ] {
            assert_eq!(path_matches(rule, path), expected, "{rule} {path}");
        }
    }

    #[test]
    fn a_level_that_cannot_be_used_is_none() {
        let queue = |queues: i64, hand: i64| {
            json!({ "type": "Limited", "limited": { "limitResponse": { "type": "Queue",
                "queuing": { "queues": queues, "handSize": hand, "queueLengthLimit": 5 } } } })
        };
        let spec = LevelSpec::new(&queue(64, 6)).unwrap();
        assert_eq!(spec.kind, LevelKind::Queue(Queuing { queues: 64, hand_size: 6, length_limit: 5 }));
        assert_eq!((spec.shares, spec.lendable_percent, spec.borrowing_limit_percent), (30, 0, None));
        assert_eq!(LevelSpec::new(&queue(64, 65)), None);
        assert_eq!(LevelSpec::new(&queue(-1, 1)), None);
        assert_eq!(LevelSpec::new(&json!({ "type": "Limited" })), None);
    }
}
