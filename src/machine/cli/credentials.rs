//! `coracle kubeconfig`: credentials for other machines and people. Only the kubeconfig goes to standard output.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | `merge` | `--merge`: the choice of the file, and of the credential in it |
//! | `dev_context` | the context of a throw-away cluster |
//! | `account` | the user who ran sudo |
//! | `file` | a user's kubeconfig on disk |
//! | `document` | its entries and their names |
//! | `comments` | its comments, which a change keeps |

pub(super) mod account;
mod comments;
pub(super) mod dev_context;
mod document;
mod file;
mod merge;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_auth::pki::{files, user_tokens};
use coracle_server::admin::endpoints;
use coracle_server::kubeconfigs::{Credential, IssueRequest, Issued, RevokeRequest, Revoked, TLS_SERVER_NAME};

use self::merge::{Before, Destination, Merged, Target};
use super::client::{Client, Instance, Output, age, print_line, print_table};
use super::terminal::{escape, print_json, shell_word};

const DEFAULT_TTL: Duration = Duration::from_secs(90 * 86_400);

/// `coracle kubeconfig`.
#[derive(Debug, Args)]
pub struct KubeconfigArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Name of the user, who has no permissions until a role is bound to it or to one of its groups (default: an administrator)
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Group of the user; may be repeated
    #[arg(long, requires = "user", value_name = "GROUP")]
    pub group: Vec<String>,
    /// Lifetime of the credential, such as 8h or 30d; at most 365d (default: 90d)
    #[arg(long, value_name = "TIME", value_parser = super::duration::parse)]
    pub ttl: Option<Duration>,
    /// Host or URL at which the client reaches the API (default: the API address, or the address of this server)
    #[arg(long, value_name = "URL")]
    pub server: Option<String>,
    /// Add the kubeconfig to this file instead of printing it; without FILE, to the first file in KUBECONFIG or to ~/.kube/config of the user who ran sudo
    #[arg(long, value_name = "FILE")]
    #[allow(clippy::option_option, reason = "clap's type for a flag with an optional value")]
    pub merge: Option<Option<PathBuf>>,
    /// Make the merged context the current one, even if the file has another
    #[arg(long, requires = "merge")]
    pub use_context: bool,
    /// What to do instead of printing a new kubeconfig.
    #[command(subcommand)]
    pub command: Option<KubeconfigCommand>,
}

/// What to do with issued kubeconfigs.
#[derive(Debug, Subcommand)]
pub enum KubeconfigCommand {
    /// List the valid kubeconfigs that `coracle kubeconfig` has printed
    #[command(visible_alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Revoke kubeconfigs on all servers, and close their connections
    Revoke {
        /// IDs from `coracle kubeconfig list`
        #[arg(required_unless_present = "user", value_name = "ID")]
        ids: Vec<String>,
        /// Revoke all kubeconfigs of this user
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
}

/// Runs the command.
pub fn run(args: KubeconfigArgs) -> anyhow::Result<ExitCode> {
    let describes_new = args.user.is_some() || args.ttl.is_some() || args.server.is_some() || args.merge.is_some();
    if args.command.is_some() && describes_new {
        bail!(
            "--user, --group, --ttl, --server and --merge describe a new kubeconfig and cannot precede `list` or `revoke`"
        );
    }
    if let Some(Some(file)) = &args.merge {
        refuse_unintended_file(&file.to_string_lossy())?;
    }
    let client = Client::open(&args.instance)?;
    let result = match args.command {
        None if args.merge.is_some() => merge(&client, args),
        None => print(&client, &issue_request(args)),
        Some(KubeconfigCommand::List { output }) => list(&client, output),
        Some(KubeconfigCommand::Revoke { ids, user }) => {
            let ids = ids.iter().map(|text| id_of(text)).collect::<Result<_, _>>()?;
            revoke(&client, &RevokeRequest { ids, user })
        }
    };
    result.map(|()| ExitCode::SUCCESS)
}

/// With these values of `--merge`, the credential would land in the working directory, where nobody expects it.
fn refuse_unintended_file(file: &str) -> anyhow::Result<()> {
    // clap takes a subcommand after `--merge` for its value.
    let commands = KubeconfigCommand::augment_subcommands(clap::Command::new("kubeconfig"));
    if file == "help" || commands.find_subcommand(file).is_some() {
        bail!("--merge cannot precede `{file}`; for a file of that name, write ./{file}");
    }
    ensure!(file != "-", "--merge is \"-\", expected a file; omit --merge to print the kubeconfig");
    ensure!(
        !file.starts_with('~'),
        "--merge is {file:?}, whose ~ the shell has not expanded; write it without = and quotes, or give the full path"
    );
    Ok(())
}

fn issue_request(args: KubeconfigArgs) -> IssueRequest {
    let (user, groups) = match args.user {
        Some(user) => (user, args.group),
        None => (files::ADMIN.name.to_owned(), vec![SYSTEM_MASTERS.to_owned()]),
    };
    IssueRequest { user, groups, ttl_seconds: args.ttl.unwrap_or(DEFAULT_TTL).as_secs(), server: args.server }
}

fn print(client: &Client, request: &IssueRequest) -> anyhow::Result<()> {
    let issued = client.invoke(endpoints::ISSUE_KUBECONFIG.with(request))?;
    let mut stdout = std::io::stdout();
    if let Err(error) = stdout.write_all(issued.kubeconfig.as_bytes()).and_then(|()| stdout.flush()) {
        bail!("failed to write the kubeconfig: {error}; {}", withdraw(client, &issued));
    }
    print_notes(&issued, request.server.is_none());
    Ok(())
}

/// Only an issued kubeconfig has the server's current address and CAs, so one is issued even if the file keeps its credential.
fn merge(client: &Client, args: KubeconfigArgs) -> anyhow::Result<()> {
    let destination = Destination::choose(args.merge.as_ref().and_then(Option::as_deref), &args.instance.data_dir)?;
    // No credential is issued for a file that cannot take it.
    let document = Target::open(&destination)?.into_document();
    let use_context = args.use_context;
    let request = issue_request(args);
    let before = Before { document, valid: client.invoke(endpoints::KUBECONFIGS)? };
    let mut issued = client.invoke(endpoints::ISSUE_KUBECONFIG.with(&request))?;
    let Merged { kept, report } = Target::open(&destination)
        .and_then(|target| target.merge(&issued, before, use_context))
        .map_err(|error| anyhow!("{error:#}; {}", withdraw(client, &issued)))?;
    report.into_iter().for_each(print_line);
    if let Some(kept) = kept {
        let id = &issued.credential.id;
        revoke_one(client, id).with_context(|| format!("an unused credential remains: revoke {id}"))?;
        issued.credential = kept;
    }
    print_notes(&issued, false);
    Ok(())
}

/// Revokes a credential that could not be written, and returns the end of the error message.
fn withdraw(client: &Client, issued: &Issued) -> String {
    let id = &issued.credential.id;
    match revoke_one(client, id) {
        Ok(_) => "its credential was revoked".to_owned(),
        Err(_) => format!("run `coracle kubeconfig revoke {id}`"),
    }
}

fn revoke_one(client: &Client, id: &str) -> anyhow::Result<Revoked> {
    client.invoke(endpoints::KUBECONFIGS_REVOKE.with(&RevokeRequest { ids: vec![id.to_owned()], user: None }))
}

fn print_notes(issued: &Issued, is_default_server: bool) {
    for note in notes(issued, is_default_server) {
        let _ = writeln!(std::io::stderr(), "{}", escape(note));
    }
}

/// What the recipient of a new kubeconfig needs to know.
fn notes(issued: &Issued, is_default_server: bool) -> Vec<String> {
    let Issued { credential: Credential { id, grant }, server, uncovered_host, .. } = issued;
    let mut notes = vec![
        format!("Kubeconfig {id} for {} at {server}, valid until {}. Keep it private.", grant.user, grant.expires),
        format!("To revoke it: coracle kubeconfig revoke {id}"),
    ];
    if grant.groups.iter().any(|group| group == SYSTEM_MASTERS) {
        notes.push("It has full access to the cluster. Use --user for a kubeconfig with fewer permissions.".to_owned());
    } else {
        let user = shell_word(&grant.user);
        let subject = if grant.groups.is_empty() { "it" } else { "it or to one of its groups" };
        notes.push(format!("The user has no permissions until a role is bound to {subject}, for example:"));
        notes.push(format!(
            "  coracle kubectl -n default create rolebinding edit-{id} --clusterrole=edit --user={user}"
        ));
    }
    if let Some(host) = uncovered_host {
        notes.push(format!(
            "The server's certificate does not include {host}, so the kubeconfig sets tls-server-name: {TLS_SERVER_NAME}. If a \
             client lacks that setting or a proxy routes by name, add --tls-san {host} on every server and create a new kubeconfig."
        ));
    }
    if is_default_server && ["https://127.", "https://[::1]"].iter().any(|start| server.starts_with(start)) {
        notes.push("This address works only on this machine. Use --server for one that others can reach.".to_owned());
    }
    notes
}

fn list(client: &Client, output: Output) -> anyhow::Result<()> {
    let all = client.invoke(endpoints::KUBECONFIGS)?;
    if output == Output::Json {
        return Ok(print_json(&all)?);
    }
    let now = client.time()?.as_second();
    let row = |Credential { id, grant }: Credential| {
        let groups = if grant.groups.is_empty() { "<none>".to_owned() } else { grant.groups.join(",") };
        [id, grant.user, groups, grant.created.to_string(), age(grant.expires.as_second() - now)]
    };
    print_table(["ID", "USER", "GROUPS", "CREATED", "TTL"], &all.into_iter().map(row).collect::<Vec<_>>());
    Ok(())
}

fn revoke(client: &Client, request: &RevokeRequest) -> anyhow::Result<()> {
    let revoked = client.invoke(endpoints::KUBECONFIGS_REVOKE.with(request))?;
    for Credential { id, grant } in &revoked.credentials {
        print_line(format_args!("Kubeconfig {id} for {} is revoked.", grant.user));
    }
    super::revoke::print_unconfirmed(&revoked.unconfirmed);
    Ok(())
}

/// An ID, or the ID in a whole token. Other text may be a damaged token, and is not repeated.
fn id_of(text: &str) -> anyhow::Result<String> {
    match user_tokens::id_of_token(text).or(Some(text).filter(|text| user_tokens::is_id(text))) {
        Some(id) => Ok(id.to_owned()),
        None => bail!("invalid ID: expected 10 hexadecimal digits from `coracle kubeconfig list`, or --user NAME"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use coracle_auth::pki::user_tokens::{Grant, NewToken};

    use super::*;
    use crate::cli::args::{Cli, Command};

    fn request(line: &str) -> Option<IssueRequest> {
        match Cli::try_parse_from(line.split(' ')).ok()?.command {
            Command::Kubeconfig(args) => Some(issue_request(args)),
            _ => None,
        }
    }

    #[test]
    fn only_a_kubeconfig_without_a_user_is_an_administrator() {
        let admin = request("coracle kubeconfig").unwrap();
        assert_eq!((admin.groups, admin.ttl_seconds), (vec![SYSTEM_MASTERS.to_owned()], 90 * 86_400));
        assert!(request("coracle kubeconfig --user jane").unwrap().groups.is_empty());
        assert_eq!(request("coracle kubeconfig --user jane --group a --group b").unwrap().groups, ["a", "b"]);
        assert!(request("coracle kubeconfig --group dev").is_none(), "a group must not be added to the administrator");
    }

    #[test]
    fn a_subcommand_a_dash_or_a_tilde_after_merge_is_not_the_name_of_a_file() {
        // Without a server in the directory, a value that passes cannot get a credential.
        let empty = tempfile::tempdir().unwrap();
        for (file, expected) in [
            ("list", "write ./list"),
            ("ls", "write ./ls"),
            ("help", "write ./help"),
            ("-", "omit --merge"),
            ("~/.kube/config", "has not expanded"),
            ("./list", "no server was ever started"),
        ] {
            let line = ["coracle", "kubeconfig", "--data-dir", empty.path().to_str().unwrap(), "--merge", file];
            let parsed = Cli::try_parse_from(line).unwrap();
            let Command::Kubeconfig(args) = parsed.command else { panic!("another command was parsed") };
            let message = run(args).unwrap_err().to_string();
            assert!(message.contains(expected), "{file}: {message}");
        }
        assert_eq!(request("coracle kubeconfig --user ls").unwrap().user, "ls");
    }

    #[test]
    fn notes_quote_the_user_and_warn_about_loopback() {
        let now = jiff::Timestamp::now();
        let grant = Grant { user: "o'neil $x".into(), groups: Vec::new(), created: now, expires: now };
        let credential = Credential { id: "0123456789".into(), grant };
        let server = "https://127.0.0.1:6443".to_owned();
        let issued = Issued { credential, kubeconfig: String::new(), server, uncovered_host: None };
        let text = notes(&issued, true).join("\n");
        assert!(text.contains(r"--user='o'\''neil $x'") && text.contains("only on this machine"), "{text}");
        assert!(!notes(&issued, false).join("\n").contains("only on this machine"));
    }

    #[test]
    fn a_mistyped_token_is_not_repeated() {
        let token = NewToken::generate().unwrap();
        assert_eq!([id_of(&token.text).unwrap(), id_of(&token.id).unwrap()], [token.id.clone(), token.id.clone()]);
        assert!(!id_of(&token.text[1..]).unwrap_err().to_string().contains(&token.id));
    }
}
