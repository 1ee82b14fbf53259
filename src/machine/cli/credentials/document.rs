//! Adds a cluster, a user and a context to a kubeconfig. The file stays untyped, so that the fields of other programs survive.

mod marked;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_auth::pki::user_tokens::id_of_token;
use coracle_common::pem;
use coracle_schema::text::{self, Error};
use coracle_schema::yaml;
use serde_json::{Map, Value, json};

pub use self::marked::Marked;
use crate::cli::choice::share_signer;

const CURRENT: &str = "current-context";
const AUTHORITY: &str = "certificate-authority-data";
const TLS_NAME: &str = "tls-server-name";

/// The key of a list, and the key of the body in each of its entries.
#[derive(Clone, Copy)]
struct List(&'static str, &'static str);

const CLUSTERS: List = List("clusters", "cluster");
const USERS: List = List("users", "user");
const CONTEXTS: List = List("contexts", "context");

/// A kubeconfig whose lists have the right shape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document(Value);

/// What is added.
pub struct Addition {
    /// The preferred name of the cluster.
    name: String,
    cluster: Value,
    user: String,
    token: String,
}

/// The entries that an [`Addition`] gets in one file.
#[derive(Debug)]
pub struct Names {
    cluster: String,
    user: String,
    pub context: String,
}

impl Addition {
    /// From the kubeconfig that the server has issued to `user`.
    pub fn of(issued: &Document, user: &str) -> Option<Addition> {
        let (name, cluster) = issued.entries(CLUSTERS).next()?;
        let token = issued.entries(USERS).next()?.1["token"].as_str()?.to_owned();
        Some(Addition { name: name.to_owned(), cluster: cluster.clone(), user: user.to_owned(), token })
    }

    /// The address cannot identify a cluster: tunnels to different ones all end at 127.0.0.1.
    fn is_same_cluster(&self, cluster: &Value) -> bool {
        share_signer(&authorities(&self.cluster), &authorities(cluster))
    }
}

impl Document {
    /// An empty file is an empty kubeconfig.
    pub fn parse(content: &[u8]) -> Result<Document, Error> {
        let value = match yaml::parse_strict(&text::decode(content)?)?.to_value() {
            Value::Null => json!({}),
            value => value,
        };
        let is_kubeconfig = match value.get("kind") {
            Some(kind) => kind == "Config",
            None => value == json!({}) || [CLUSTERS.0, USERS.0, CONTEXTS.0].iter().any(|key| value.get(key).is_some()),
        };
        if !is_kubeconfig {
            return Err(Error::new("expected a kubeconfig, which has kind: Config"));
        }
        for List(key, body) in [CLUSTERS, USERS, CONTEXTS] {
            let is_entry = |entry: &Value| entry.is_object() && (entry[body].is_object() || entry[body].is_null());
            if !value[key].is_null() && !value[key].as_array().is_some_and(|list| list.iter().all(is_entry)) {
                return Err(Error::new(format!("expected a list of mappings, each with name and {body}")).below(key));
            }
        }
        Ok(Document(value))
    }

    /// The text that replaces the content `previous`, with its comments.
    pub fn to_yaml(&self, previous: &[u8]) -> String {
        super::comments::carry(&text::decode_lossy(previous), &yaml::to_string(&self.0))
    }

    pub fn current_context(&self) -> Option<&str> {
        self.0[CURRENT].as_str().filter(|name| !name.is_empty())
    }

    pub fn set_current_context(&mut self, name: &str) {
        self.0[CURRENT] = name.into();
    }

    /// The names of an earlier addition of the same cluster, or else free ones. kubectl also reads `others`, whose entries
    /// must not be hidden.
    pub fn choose_names(&self, new: &Addition, others: &[Document]) -> Names {
        let is_earlier = |(name, cluster): &(&str, &Value)| name.starts_with(&new.name) && new.is_same_cluster(cluster);
        let mut earlier = self.entries(CLUSTERS).filter(is_earlier).map(|(name, _)| self.names_for(name, new));
        if let Some(names) = earlier.find(|names| self.may_update(names) && !others.iter().any(|it| it.uses(names))) {
            return names;
        }
        let mut names = self.names_for(&new.name, new);
        let mut number = 1;
        while self.uses(&names) || others.iter().any(|other| other.uses(&names)) {
            number += 1;
            names = self.names_for(&format!("{}-{number}", new.name), new);
        }
        names
    }

    /// The ID of the credential that an earlier addition has left under these names.
    pub fn credential_id(&self, names: &Names) -> Option<&str> {
        id_of_token(self.find(USERS, &names.user)?["token"].as_str()?)
    }

    /// Updates the cluster and the context. Fields that the user has added, such as a namespace or a proxy, stay.
    pub fn set_context(&mut self, names: &Names, new: &Addition) {
        self.0["apiVersion"] = "v1".into();
        self.0["kind"] = "Config".into();
        let mut cluster = self.find(CLUSTERS, &names.cluster).and_then(Value::as_object).cloned().unwrap_or_default();
        cluster.remove(TLS_NAME);
        cluster.extend(new.cluster.as_object().cloned().unwrap_or_default());
        self.set(CLUSTERS, &names.cluster, cluster.into());
        if self.find(CONTEXTS, &names.context).is_none() {
            self.set(CONTEXTS, &names.context, json!({"cluster": names.cluster, "user": names.user}));
        }
    }

    pub fn set_credential(&mut self, names: &Names, new: &Addition) {
        let mut user: Map<_, _> = self.find(USERS, &names.user).and_then(Value::as_object).cloned().unwrap_or_default();
        user.insert("token".to_owned(), new.token.clone().into());
        self.set(USERS, &names.user, user.into());
    }

    /// A context that the user has renamed keeps its name.
    fn names_for(&self, cluster: &str, new: &Addition) -> Names {
        let user = format!("{}@{cluster}", new.user);
        let links = |context: &Value| context["cluster"] == cluster && context["user"] == user.as_str();
        let has_own_name = self.find(CONTEXTS, &user).is_some_and(links);
        let context = match self.entries(CONTEXTS).find(|(_, context)| links(context)) {
            Some((renamed, _)) if !has_own_name => renamed.to_owned(),
            _ => user.clone(),
        };
        Names { cluster: cluster.to_owned(), user, context }
    }

    /// Whether an entry has or refers to one of the names.
    fn uses(&self, names: &Names) -> bool {
        let refers = |(_, context): (&str, &Value)| {
            context["cluster"] == names.cluster.as_str() || context["user"] == names.user.as_str()
        };
        let entries = [(CLUSTERS, &names.cluster), (USERS, &names.user), (CONTEXTS, &names.context)];
        entries.iter().any(|(list, name)| self.find(*list, name).is_some()) || self.entries(CONTEXTS).any(refers)
    }

    /// Whether the user and the context are missing or those of an earlier addition. The token must reach no other cluster.
    fn may_update(&self, names: &Names) -> bool {
        let is_own_user = self.find(USERS, &names.user).is_none() || self.credential_id(names).is_some();
        let is_consistent = |(name, context): (&str, &Value)| {
            if context["user"] == names.user.as_str() {
                context["cluster"] == names.cluster.as_str()
            } else {
                name != names.context
            }
        };
        is_own_user && self.entries(CONTEXTS).all(is_consistent)
    }

    /// The name and the body of each entry.
    fn entries(&self, List(key, body): List) -> impl Iterator<Item = (&str, &Value)> {
        let entries = self.0[key].as_array().into_iter().flatten();
        entries.map(move |entry| (entry["name"].as_str().unwrap_or_default(), &entry[body]))
    }

    fn find(&self, list: List, name: &str) -> Option<&Value> {
        self.entries(list).find(|(known, _)| *known == name).map(|(_, body)| body)
    }

    fn set(&mut self, List(key, body): List, name: &str, value: Value) {
        let mut entries = self.0[key].as_array().cloned().unwrap_or_default();
        match entries.iter_mut().find(|entry| entry["name"] == name) {
            Some(entry) => entry[body] = value,
            None => entries.push(json!({"name": name, body: value})),
        }
        self.0[key] = entries.into();
    }
}

fn authorities(cluster: &Value) -> Vec<Vec<u8>> {
    let bundle = STANDARD.decode(cluster[AUTHORITY].as_str().unwrap_or_default()).unwrap_or_default();
    let bundle = String::from_utf8_lossy(&bundle);
    pem::blocks(&bundle).map(|block| block.der).collect()
}

#[cfg(test)]
mod tests {
    use coracle_auth::pki::user_tokens::NewToken;

    use super::*;

    /// Each letter of `authorities` is one CA.
    fn addition(authorities: &str, user: &str) -> Addition {
        let bundle: String = authorities.bytes().map(|letter| pem::encode("CERTIFICATE", &[letter])).collect();
        let cluster = json!({"server": "https://127.0.0.1:6443", AUTHORITY: STANDARD.encode(bundle)});
        let token = NewToken::generate().unwrap().text;
        Addition { name: "coracle".to_owned(), cluster, user: user.to_owned(), token }
    }

    fn parse(text: &str) -> Document {
        Document::parse(text.as_bytes()).unwrap()
    }

    /// Returns the name of the context.
    fn add(document: &mut Document, new: &Addition) -> String {
        let names = document.choose_names(new, &[]);
        document.set_context(&names, new);
        document.set_credential(&names, new);
        names.context
    }

    #[test]
    fn a_cluster_is_recognized_by_its_authority_and_not_by_its_name_or_address() {
        let mut document = parse("");
        assert_eq!(add(&mut document, &addition("a", "jane")), "jane@coracle");
        assert_eq!(add(&mut document, &addition("x", "jane")), "jane@coracle-2");
        assert_eq!(add(&mut document, &addition("ab", "jane")), "jane@coracle");
        assert_eq!(add(&mut document, &addition("x", "joe")), "joe@coracle-2");
        assert_eq!([CLUSTERS, USERS, CONTEXTS].map(|list| document.entries(list).count()), [2, 3, 3]);
    }

    #[test]
    fn clusters_below_one_root_authority_get_entries_of_their_own() {
        let mut document = parse("");
        assert_eq!(add(&mut document, &addition("ar", "jane")), "jane@coracle");
        assert_eq!(add(&mut document, &addition("xr", "jane")), "jane@coracle-2");
    }

    #[test]
    fn no_entry_of_another_origin_is_replaced_hidden_or_redirected() {
        for text in [
            "clusters: [{name: coracle, cluster: {server: 'https://127.0.0.1:6443'}}]",
            "users: [{name: jane@coracle, user: {token: other}}]",
            "contexts: [{name: jane@coracle, context: {cluster: other, user: other}}]",
            "contexts: [{name: work, context: {cluster: coracle, user: other}}]",
            "contexts: [{name: work, context: {cluster: other, user: jane@coracle}}]",
        ] {
            let new = addition("a", "jane");
            assert_eq!(add(&mut parse(text), &new), "jane@coracle-2", "{text}");
            assert_eq!(parse("").choose_names(&new, &[parse(text)]).context, "jane@coracle-2", "{text}");
        }
        let mut document = parse("");
        add(&mut document, &addition("a", "jane"));
        document.0["users"][0]["user"] = json!({"client-key": "jane.key"});
        assert_eq!(add(&mut document, &addition("a", "jane")), "jane@coracle-2");
    }

    #[test]
    fn unknown_fields_and_the_changes_of_the_user_stay() {
        let foreign =
            "extensions: [{name: x, extension: {a: 1}}]\nusers: [{name: u, user: {exec: {args: ['yes', '010']}}}]";
        let mut document = parse(foreign);
        add(&mut document, &addition("a", "jane"));
        document.0["contexts"][0]["name"] = "home".into();
        document.0["contexts"][0]["context"]["namespace"] = "shop".into();
        document.0["clusters"][0]["cluster"]["proxy-url"] = "socks5://127.0.0.1:1080".into();
        let mut expected = document.clone();
        let renewal = addition("a", "jane");
        expected.0["users"][1]["user"]["token"] = renewal.token.clone().into();
        assert_eq!(add(&mut document, &renewal), "home");
        let written = parse(&document.to_yaml(b""));
        assert_eq!(written, expected);
        assert_eq!(written.0["extensions"], parse(foreign).0["extensions"]);
        assert_eq!(written.0["users"][0], parse(foreign).0["users"][0]);
    }

    #[test]
    fn what_is_no_kubeconfig_is_refused() {
        for (text, expected) in [
            ("clusters: [", "line"),
            ("kind: Config\n---\nkind: Config", "second document"),
            ("kind: Config\nusers: []\nusers: []", "users"),
            ("kind: Pod", "kind: Config"),
            ("token: secret", "kind: Config"),
            ("ssh-ed25519 AAAA", "kind: Config"),
            ("clusters: {a: b}", "clusters: expected a list"),
            ("contexts: [{name: a, context: b}]", "contexts: expected a list"),
        ] {
            let error = Document::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
