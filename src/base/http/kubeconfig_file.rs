//! Kubeconfig files as kubectl reads them: several are merged, and one context is selected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_schema::{text, yaml};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::kubeconfig::KubeconfigError;

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct File {
    clusters: Vec<Named>,
    users: Vec<Named>,
    contexts: Vec<Named>,
    current_context: String,
}

#[derive(Deserialize)]
struct Named {
    #[serde(default)]
    name: String,
    #[serde(default)]
    cluster: Cluster,
    #[serde(default)]
    user: User,
    #[serde(default)]
    context: References,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct References {
    cluster: String,
    user: String,
    namespace: String,
}

/// An entry of `clusters`; the fields are the file's keys.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Cluster {
    pub server: String,
    pub certificate_authority: Option<PathBuf>,
    pub certificate_authority_data: Option<String>,
    pub insecure_skip_tls_verify: bool,
    pub tls_server_name: Option<String>,
    pub proxy_url: Option<String>,
}

/// An entry of `users`; the fields are the file's keys.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct User {
    pub client_certificate: Option<PathBuf>,
    pub client_certificate_data: Option<String>,
    pub client_key: Option<PathBuf>,
    pub client_key_data: Option<String>,
    pub token: Option<String>,
    #[serde(rename = "tokenFile")]
    pub token_file: Option<PathBuf>,
    pub username: Option<String>,
    pub password: Option<String>,
    pub exec: Option<Exec>,
    pub auth_provider: Option<IgnoredAny>,
    #[serde(rename = "as")]
    pub as_user: Option<String>,
    pub as_uid: Option<String>,
    pub as_groups: Vec<String>,
    pub as_user_extra: BTreeMap<String, Vec<String>>,
}

/// A program that prints a credential.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Exec {
    pub api_version: String,
    pub command: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<Variable>,
    pub install_hint: String,
    pub provide_cluster_info: bool,
}

/// A variable in the environment of an [`Exec`].
#[derive(Deserialize)]
pub struct Variable {
    pub name: String,
    pub value: String,
}

/// One context with its cluster and user. Paths no longer depend on the folder of their file.
pub struct Context {
    pub name: String,
    /// Empty unless the context names one.
    pub namespace: String,
    pub cluster: Cluster,
    pub user: User,
}

impl Context {
    /// The context `name`, else the current one. Of entries with one name, that of the first file counts.
    ///
    /// # Errors
    /// A file cannot be read, or an entry is missing.
    pub fn read(paths: &[PathBuf], name: Option<&str>) -> Result<Context, KubeconfigError> {
        let mut merged = File::default();
        for path in paths {
            let mut file = File::read(path)?;
            merged.clusters.append(&mut file.clusters);
            merged.users.append(&mut file.users);
            merged.contexts.append(&mut file.contexts);
            if merged.current_context.is_empty() {
                merged.current_context = file.current_context;
            }
        }
        let name = name.map_or(merged.current_context, str::to_owned);
        let References { cluster, user, namespace } = match find(merged.contexts, "context", &name) {
            // Without a context, client-go selects the entries that have no name.
            Err(_) if name.is_empty() && merged.clusters.iter().any(|it| it.name.is_empty()) => References::default(),
            Err(_) if name.is_empty() => return Err(KubeconfigError::Missing("current-context".to_owned())),
            found => found?.context,
        };
        let cluster = find(merged.clusters, "cluster", &cluster)?.cluster;
        let may_be_anonymous = user.is_empty() || merged.users.is_empty();
        let user = match find(merged.users, "user", &user) {
            Err(_) if may_be_anonymous => User::default(),
            found => found?.user,
        };
        Ok(Context { name, namespace, cluster, user })
    }
}

/// The first cluster and the first user of a file, whatever its current context is.
///
/// # Errors
/// The file cannot be read, or lacks one of them.
pub fn first_entries(path: &Path) -> Result<(Cluster, User), KubeconfigError> {
    let File { clusters, users, .. } = File::read(path)?;
    let first =
        |list: Vec<Named>, kind: &str| list.into_iter().next().ok_or_else(|| KubeconfigError::Missing(kind.to_owned()));
    Ok((first(clusters, "cluster")?.cluster, first(users, "user")?.user))
}

impl File {
    fn read(path: &Path) -> Result<File, KubeconfigError> {
        let mut file: File = yaml::from_str(&text::read(path).map_err(KubeconfigError::Read)?)?;
        let folder = path.parent().unwrap_or(Path::new("/"));
        file.clusters.iter_mut().chain(&mut file.users).for_each(|entry| entry.normalize(folder));
        Ok(file)
    }
}

impl Named {
    /// Drops empty values, which templates write for unset ones, and makes paths independent of `folder`.
    fn normalize(&mut self, folder: &Path) {
        let User { token, username, as_user, as_uid, .. } = &mut self.user;
        for text in [&mut self.cluster.tls_server_name, &mut self.cluster.proxy_url, token, username, as_user, as_uid] {
            text.take_if(|text| text.is_empty());
        }
        let User { client_certificate, client_key, token_file, exec, .. } = &mut self.user;
        for path in [&mut self.cluster.certificate_authority, client_certificate, client_key, token_file] {
            *path = path.take().filter(|path| !path.as_os_str().is_empty()).map(|path| folder.join(path));
        }
        // A bare name is searched in PATH.
        if let Some(exec) = exec.as_mut().filter(|exec| exec.command.components().count() > 1) {
            exec.command = folder.join(&exec.command);
        }
    }
}

fn find(list: Vec<Named>, kind: &str, name: &str) -> Result<Named, KubeconfigError> {
    let found = list.into_iter().find(|entry| entry.name == name);
    found.ok_or_else(|| KubeconfigError::Missing(format!("{kind} {name:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_merged_and_the_first_entry_of_a_name_counts() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        let paths = [dir.path().join("first"), dir.path().join("sub/second")];
        let first = "clusters: [{name: c, cluster: {server: 'https://first'}}]\nusers:\n";
        let second = "current-context: a\nclusters: [{name: c, cluster: {server: 'https://second'}}]\n\
                      contexts: [{name: a, context: {cluster: c, user: u, namespace: shop}}, {name: b, context: {cluster: c}}]\n\
                      users: [{name: u, user: {tokenFile: token, exec: {command: ./login, args: null, env: null}}}]\n";
        std::fs::write(&paths[0], first).unwrap();
        std::fs::write(&paths[1], second).unwrap();
        let context = Context::read(&paths, None).unwrap();
        assert_eq!([&*context.name, &context.namespace, &context.cluster.server], ["a", "shop", "https://first"]);
        assert_eq!(context.user.token_file, Some(dir.path().join("sub/token")));
        assert_eq!(context.user.exec.unwrap().command, dir.path().join("sub/login"));
        assert!(Context::read(&paths, Some("b")).unwrap().user.exec.is_none());
        assert_eq!(Context::read(&paths, Some("x")).err().unwrap().to_string(), "it has no context \"x\"");
        assert_eq!(Context::read(&paths[..1], None).err().unwrap().to_string(), "it has no current-context");
    }

    #[test]
    fn the_first_entries_do_not_follow_the_current_context() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "current-context: b\ncontexts: [{name: b, context: {cluster: b, user: b}}]\n\
            clusters: [{name: a, cluster: {server: own}}, {name: b}]\nusers: [{name: a, user: {token: t}}, {name: b}]";
        std::fs::write(&file, text).unwrap();
        let (cluster, user) = first_entries(file.path()).unwrap();
        assert_eq!((cluster.server.as_str(), user.token.as_deref()), ("own", Some("t")));
        std::fs::write(&file, "clusters: [{name: a}]").unwrap();
        assert_eq!(first_entries(file.path()).err().unwrap().to_string(), "it has no user");
    }
}
