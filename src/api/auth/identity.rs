//! Who is calling. An [`Identity`] exists only when a credential was checked or when this process made it for one of
//! its own tasks. The public constructors are for those tasks and must never receive a name from a request.

use crate::impersonation::Mode;
use coracle_tasks::fair::Owner;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Group of callers that authorization lets do anything.
pub const SYSTEM_MASTERS: &str = "system:masters";
/// Group of every authenticated caller.
pub const SYSTEM_AUTHENTICATED: &str = "system:authenticated";
/// Group of callers without credentials.
pub const SYSTEM_UNAUTHENTICATED: &str = "system:unauthenticated";
/// Name of callers without credentials.
pub const SYSTEM_ANONYMOUS: &str = "system:anonymous";
/// Group of all kubelets.
pub const SYSTEM_NODES: &str = "system:nodes";

/// Name, uid, groups and extra attributes of a caller (`authentication.k8s.io/v1` UserInfo).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// A caller without credentials.
    pub fn anonymous() -> UserInfo {
        UserInfo {
            name: SYSTEM_ANONYMOUS.to_owned(),
            groups: vec![SYSTEM_UNAUTHENTICATED.to_owned()],
            ..UserInfo::default()
        }
    }

    /// The identity of the service account `namespace/name`, as its tokens carry it.
    pub fn service_account(namespace: &str, name: &str, uid: &str) -> UserInfo {
        UserInfo {
            name: format!("system:serviceaccount:{namespace}:{name}"),
            uid: uid.to_owned(),
            groups: vec![
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{namespace}"),
                SYSTEM_AUTHENTICATED.to_owned(),
            ],
            extra: BTreeMap::new(),
        }
    }

    /// The user whom the `spec` of a SubjectAccessReview or CertificateSigningRequest names.
    pub fn of_spec(spec: &Value) -> UserInfo {
        let text = |key: &str| spec[key].as_str().unwrap_or("").to_owned();
        let strings = |value: &Value| {
            value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>()
        };
        let extra = spec["extra"].as_object().into_iter().flatten();
        UserInfo {
            name: text("user"),
            uid: text("uid"),
            groups: strings(&spec["groups"]),
            extra: extra.map(|(key, values)| (key.clone(), strings(values))).collect(),
        }
    }

    /// `authentication.k8s.io/v1` UserInfo in JSON, empty fields left out.
    pub fn to_value(&self) -> Value {
        let mut value = json!({ "username": self.name, "groups": self.groups });
        if !self.uid.is_empty() {
            value["uid"] = self.uid.as_str().into();
        }
        if !self.extra.is_empty() {
            value["extra"] = json!(self.extra);
        }
        value
    }

    /// Whether the caller is a member of `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Namespace and name when the caller is a service account.
    pub fn as_service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
    }

    /// Whose share the user's requests take. A tenant can create any number of ServiceAccounts, so those of a namespace are one
    /// owner. The controllers' stay separate.
    pub fn owner(&self) -> Owner {
        let home = self.as_service_account().map(|(home, _)| home).filter(|home| *home != "kube-system");
        Owner::new(home.unwrap_or_default(), &self.name)
    }

    /// Name of the node when the caller is a kubelet (`system:node:<name>` in group `system:nodes`).
    pub fn as_node(&self) -> Option<&str> {
        let name = self.name.strip_prefix("system:node:")?;
        (!name.is_empty() && self.in_group(SYSTEM_NODES)).then_some(name)
    }
}

/// An authenticated caller; a request extension. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Identity {
    user: Arc<UserInfo>,
    /// Who really called when `user` is impersonated.
    impersonator: Option<Arc<UserInfo>>,
    constraint: Option<Mode>,
    is_control_loop: bool,
}

impl Identity {
    /// A checked credential; only [`crate`]'s authentication calls this, on behalf of the listener.
    pub(crate) fn authenticated(user: impl Into<Arc<UserInfo>>) -> Identity {
        Identity { user: user.into(), impersonator: None, constraint: None, is_control_loop: false }
    }

    /// The same connection acting as `user`, after authorization of each impersonated attribute.
    pub(crate) fn acting_as(&self, user: UserInfo, constraint: Option<Mode>) -> Identity {
        Identity { user: Arc::new(user), impersonator: Some(self.user.clone()), constraint, is_control_loop: false }
    }

    /// A task of this process, e.g. `system:kube-scheduler`; `system:authenticated` is added to `groups`.
    pub fn in_process(name: &str, groups: &[&str]) -> Identity {
        let groups = groups.iter().copied().chain([SYSTEM_AUTHENTICATED]).map(str::to_owned).collect();
        Identity::authenticated(UserInfo { name: name.to_owned(), groups, ..UserInfo::default() })
    }

    /// A controller of this process under its own service account in `kube-system`, e.g. `deployment-controller`:
    /// the bootstrap policy binds `system:controller:<name>` to it.
    pub fn controller(name: &str) -> Identity {
        Identity::authenticated(UserInfo::service_account("kube-system", name, ""))
    }

    /// The agent of this process: `system:node:<name>`.
    pub fn node(name: &str) -> Identity {
        Identity::in_process(&format!("system:node:{name}"), &[SYSTEM_NODES])
    }

    /// The server itself (bootstrap of namespaces, RBAC, the `kubernetes` Service).
    pub fn apiserver() -> Identity {
        Identity::in_process("system:apiserver", &[SYSTEM_MASTERS])
    }

    /// A task of this process by its user name.
    pub fn task(user: &str) -> Identity {
        let identity = match user.strip_prefix("system:serviceaccount:kube-system:") {
            Some(controller) => Identity::controller(controller),
            None if user == "system:apiserver" => Identity::apiserver(),
            None => Identity::in_process(user, &[]),
        };
        Identity { is_control_loop: true, ..identity }
    }

    /// Whether it is a [`Identity::task`], whose writes derive from the objects of others.
    pub fn is_control_loop(&self) -> bool {
        self.is_control_loop
    }

    /// The effective caller.
    pub fn user(&self) -> &UserInfo {
        &self.user
    }

    /// The caller whose credential it was, when it acts as somebody else.
    pub fn impersonator(&self) -> Option<&UserInfo> {
        self.impersonator.as_deref()
    }

    /// The mode that allowed the impersonation; none for the legacy verb.
    pub fn constraint(&self) -> Option<Mode> {
        self.constraint
    }
}
