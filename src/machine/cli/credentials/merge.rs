//! `coracle kubeconfig --merge`: which file is meant, with whose rights it is changed, and whether its credential is renewed.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use coracle_auth::pki::user_tokens::Grant;
use coracle_server::kubeconfigs::{Credential, Issued};

use super::account::Account;
use super::document::{Addition, Document};
use super::file::{self, LockedFile};
use crate::cli::choice;
use crate::cli::invocation::Invocation;
use crate::cli::terminal::shell_word;
use crate::configuration::KUBECONFIG;

/// Which kubeconfig the user means.
pub struct Destination {
    path: PathBuf,
    /// The files in `KUBECONFIG`.
    listed: Vec<PathBuf>,
}

/// The user's kubeconfig, read and locked. A signal would leave the lock behind, so it is never held during a request.
pub struct Target {
    path: PathBuf,
    file: LockedFile,
    document: Document,
    /// The other files in `KUBECONFIG`, if it lists this one.
    others: Vec<Document>,
}

/// What was known before the credential was issued. Another run of the command may have changed the file since.
pub struct Before {
    pub document: Document,
    /// The credentials that the cluster accepted after `document` was read.
    pub valid: Vec<Credential>,
}

/// The result of a merge.
pub struct Merged {
    /// The earlier credential, if it stays in the file instead of the issued one.
    pub kept: Option<Credential>,
    /// Sentences for the user.
    pub report: Vec<String>,
}

impl Destination {
    /// Under sudo this process then has only the rights of the invoking user, unless the file is root's own.
    pub fn choose(named: Option<&Path>, data_dir: &Path) -> anyhow::Result<Destination> {
        let (destination, account) = Destination::find(named, data_dir, "--merge")?;
        if let Some(account) = account {
            account.assume().with_context(|| format!("change to the user with ID {}", account.uid))?;
        }
        Ok(destination)
    }

    /// Also returns the user with whose rights the file must be changed. `flag` is the one that names a file.
    pub fn find(named: Option<&Path>, data_dir: &Path, flag: &str) -> anyhow::Result<(Destination, Option<Account>)> {
        let variable = choice::variable().unwrap_or_default();
        let listed: Vec<PathBuf> =
            std::env::split_paths(&variable).filter_map(|path| std::path::absolute(path).ok()).collect();
        let account = Account::of_sudo()?;
        let chosen = named.or(listed.first().map(PathBuf::as_path));
        let path = match chosen {
            Some(path) => std::path::absolute(path)?,
            None => std::path::absolute(home(account.as_ref(), flag)?.join(".kube/config"))?,
        };
        refuse_file_of_server(&path, data_dir, flag)?;
        let stays_root = chosen.is_some() && file::is_only_for_root(&path);
        Ok((Destination { path, listed }, if stays_root { None } else { account }))
    }

    pub fn is(&self, file: &Path) -> bool {
        is_same_file(&self.path, file)
    }

    pub fn into_path(self) -> PathBuf {
        self.path
    }
}

impl Target {
    pub fn open(Destination { path, listed }: &Destination) -> anyhow::Result<Target> {
        let file = LockedFile::open(path)?;
        let document = Document::parse(file.content())
            .map_err(|error| anyhow!("{}; repair the file, or name another one", error.in_file(path)))?;
        let mut others = Vec::new();
        if listed.iter().any(|other| is_same_file(other, path)) {
            let contents =
                listed.iter().filter(|other| !is_same_file(other, path)).filter_map(|other| std::fs::read(other).ok());
            others.extend(contents.filter_map(|content| Document::parse(&content).ok()));
        }
        Ok(Target { path: path.clone(), file, document, others })
    }

    /// Releases the lock.
    pub fn into_document(self) -> Document {
        self.document
    }

    /// Adds the issued kubeconfig. The file is unchanged after an error.
    pub fn merge(self, issued: &Issued, before: Before, use_context: bool) -> anyhow::Result<Merged> {
        let grant = &issued.credential.grant;
        let new = Document::parse(issued.kubeconfig.as_bytes()).ok().and_then(|it| Addition::of(&it, &grant.user));
        let new = new.context("the server has sent an incomplete kubeconfig")?;
        let names = self.document.choose_names(&new, &self.others);
        let earlier_id = self.document.credential_id(&names);
        let listed = before.valid.into_iter().find(|one| Some(one.id.as_str()) == earlier_id);
        // A credential that has entered the file meanwhile may be newer than the list.
        let is_valid = listed.is_some() || earlier_id != before.document.credential_id(&names);
        let kept = listed.filter(|earlier| still_serves(&earlier.grant, grant));

        let mut document = self.document.clone();
        document.set_context(&names, &new);
        if kept.is_none() {
            document.set_credential(&names, &new);
        }
        let mut current = std::iter::once(&self.document).chain(&self.others).find_map(Document::current_context);
        if use_context || current.is_none() {
            document.set_current_context(&names.context);
            current = Some(&names.context);
        }

        let mut report = self.save(&document, &names.context, earlier_id.is_some())?;
        report.push(match current {
            Some(other) if other != names.context => format!(
                "The current context is still {other}. To switch: kubectl config use-context {}",
                shell_word(&names.context)
            ),
            _ => "It is the current context.".to_owned(),
        });
        // It may have been copied to another machine, so it is not revoked unasked.
        if let Some(id) = earlier_id
            && is_valid
            && kept.is_none()
        {
            report
                .push(format!("The replaced credential is still valid. To revoke it: coracle kubeconfig revoke {id}"));
        }
        Ok(Merged { kept, report })
    }

    fn save(&self, document: &Document, context: &str, is_update: bool) -> anyhow::Result<Vec<String>> {
        let path = self.path.display();
        if *document == self.document {
            self.file.restrict()?;
            return Ok(vec![format!("The context {context} in {path} is up to date.")]);
        }
        let backup = self.file.replace(document.to_yaml(self.file.content()).as_bytes())?;
        let change = if is_update {
            format!("Updated the context {context} in {path}.")
        } else {
            format!("Added the context {context} to {path}.")
        };
        let backup = backup.map(|backup| format!("The previous content is in {}.", backup.display()));
        Ok(std::iter::once(change).chain(backup).collect())
    }
}

fn home(account: Option<&Account>, flag: &str) -> anyhow::Result<PathBuf> {
    let home = match account {
        Some(account) => account.home.clone(),
        None => std::env::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from),
    };
    home.with_context(|| format!("the home directory is unknown; name the file: {flag} ~/.kube/config"))
}

/// The server rewrites these files, and Coracle's commands read them.
fn refuse_file_of_server(path: &Path, data_dir: &Path, flag: &str) -> anyhow::Result<()> {
    let configured = Invocation::find(data_dir).and_then(|server| server.value("write-kubeconfig"));
    let own = [coracle_server::admin_kubeconfig(data_dir), configured.as_deref().unwrap_or(KUBECONFIG).into()];
    ensure!(
        !own.iter().any(|own| is_same_file(own, path)),
        "{} is the kubeconfig that the server writes; name another file, such as {flag} ~/.kube/config",
        path.display()
    );
    Ok(())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Whether `earlier` grants the same as `new`, for no longer and for at least half as long. Without this rule, a command that
/// runs regularly would fill the cluster's list of credentials.
fn still_serves(earlier: &Grant, new: &Grant) -> bool {
    let remaining = earlier.expires.as_second() - new.created.as_second();
    let lifetime = new.expires.as_second() - new.created.as_second();
    earlier.user == new.user && earlier.groups == new.groups && (lifetime / 2..=lifetime).contains(&remaining)
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use coracle_auth::pki::user_tokens::NewToken;
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;

    fn grant(created: i64, expires: i64, group: &str) -> Grant {
        let [created, expires] = [created, expires].map(|second| Timestamp::from_second(second).unwrap());
        Grant { user: "jane".to_owned(), groups: vec![group.to_owned()], created, expires }
    }

    fn issued() -> Issued {
        let token = NewToken::generate().unwrap();
        let authority = BASE64_STANDARD.encode("-----BEGIN CERTIFICATE-----\nYQ==\n-----END CERTIFICATE-----\n");
        let kubeconfig = json!({
            "clusters": [{"name": "coracle", "cluster": {"certificate-authority-data": authority}}],
            "users": [{"name": "jane", "user": {"token": token.text}}],
        });
        let credential = Credential { id: token.id, grant: grant(0, 100, "dev") };
        Issued { credential, kubeconfig: kubeconfig.to_string(), server: String::new(), uncovered_host: None }
    }

    #[test]
    fn the_credential_of_an_overlapping_run_is_reported_but_a_revoked_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination { path: dir.path().join("config"), listed: Vec::new() };
        let open = || Target::open(&destination).unwrap();
        let begin = || Before { document: open().into_document(), valid: Vec::new() };
        let finish = |before: Before, issued: &Issued| open().merge(issued, before, false).unwrap().report.join("\n");

        let slow = begin();
        let overtaking = issued();
        finish(begin(), &overtaking);
        let report = finish(slow, &issued());
        assert!(report.ends_with(&format!("coracle kubeconfig revoke {}", overtaking.credential.id)), "{report}");

        let report = finish(begin(), &issued());
        assert!(!report.contains("still valid"), "{report}");
    }

    #[test]
    fn a_credential_is_renewed_after_half_its_lifetime_or_when_the_request_differs() {
        let earlier = grant(0, 100, "dev");
        assert!(still_serves(&earlier, &grant(50, 150, "dev")));
        assert!(!still_serves(&earlier, &grant(51, 151, "dev")));
        assert!(!still_serves(&earlier, &grant(0, 10, "dev")), "a shorter lifetime was requested");
        assert!(!still_serves(&earlier, &grant(0, 100, "ops")));
    }
}
