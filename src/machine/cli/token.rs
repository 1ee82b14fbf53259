//! `coracle token`: short-lived tokens that let agents join, kept as upstream keeps bootstrap tokens; and new secrets for the
//! permanent ones.

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use clap::{Args, Subcommand};
use coracle_apimachinery::release::stamp;
use coracle_auth::expiring_secret;
use coracle_common::join::{Login, Token};
use coracle_server::address::JoinUrls;
use coracle_server::admin::endpoints;
use http::Method;
use jiff::Timestamp;
use rand::RngExt;
use serde_json::{Value, json};

use super::client::{Client, Instance, Output, Refused, age, print_line, print_table};
use super::terminal::{escape, shell_word};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const TYPE: &str = "bootstrap.kubernetes.io/token";
const NAME: &str = "bootstrap-token-";
/// What upstream calls the uses of a token.
const USAGES: [&str; 2] = ["signing", "authentication"];

/// `coracle token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do.
    #[command(subcommand)]
    pub command: TokenCommand,
}

/// What to do with tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create and print a temporary join token for agents
    Create {
        /// Lifetime of the token, such as 30m, 1h or 7d; a bare number is seconds, and 0 never expires
        #[arg(long, default_value = "24h", value_name = "TIME", value_parser = super::duration::parse)]
        ttl: Duration,
        /// Description of the token's purpose
        #[arg(long, default_value = "", value_name = "TEXT")]
        description: String,
        /// Permitted uses of the token: authentication (joining), signing
        #[arg(long, value_delimiter = ',', default_values = USAGES, value_name = "USAGE")]
        usages: Vec<String>,
        /// Groups that the token authenticates as, each starting with system:bootstrappers:
        #[arg(long, value_delimiter = ',', value_name = "GROUP")]
        groups: Vec<String>,
        /// Print the command that joins an agent, with the API address if the cluster has one, instead of only the token
        #[arg(long)]
        print_join_command: bool,
        /// Make the printed command install Coracle and run the agent as a service
        #[arg(long, requires = "print_join_command")]
        install: bool,
    },
    /// List the tokens created with `coracle token create`
    #[command(visible_alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Delete tokens
    #[command(visible_alias = "rm")]
    Delete {
        /// Token IDs or complete tokens
        #[arg(required = true, value_name = "ID")]
        tokens: Vec<String>,
    },
    /// Replace the secrets of the server and agent tokens without a restart; joined machines are unaffected
    Rotate,
}

/// Runs the command.
pub fn run(args: TokenArgs) -> anyhow::Result<ExitCode> {
    let client = Client::open(&args.instance)?;
    client.invoke(endpoints::MAJORITY)?;
    match args.command {
        TokenCommand::Create { ttl, description, usages, groups, print_join_command, install } => {
            // Before the token exists, so that a failure leaves none behind.
            let url = print_join_command.then(|| client.invoke(endpoints::URL));
            let url = url.transpose()?;
            let token = create(&client, ttl, &description, &usages, &groups)?;
            match &url {
                Some(urls) => print_join(urls, &token, install),
                None => print_line(token),
            }
        }
        TokenCommand::List { output } => list(&client, output)?,
        TokenCommand::Delete { tokens } => {
            for token in tokens {
                let id = id_of(&token)?;
                let deleted: Result<Value, _> = client.call(Method::DELETE, &secret_path(&id)?, &());
                deleted.map_err(|error| match error.downcast_ref::<Refused>() {
                    Some(Refused { code: 404, .. }) => {
                        anyhow!("there is no token {id}: `coracle token list` shows them")
                    }
                    _ => error,
                })?;
                print_line(format_args!("token {id} deleted"));
            }
        }
        TokenCommand::Rotate => {
            client.invoke(endpoints::TOKENS_ROTATE)?;
            let server = args.instance.data_dir.join("server");
            print_line(format_args!("The join tokens have new secrets on every server of the cluster:"));
            print_line(format_args!("  servers and agents  {}", server.join("token").display()));
            print_line(format_args!("  agents              {}", server.join("agent-token").display()));
            print_line("Keep the first if backups have no passphrase, and the old one for the earlier backups.");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Only the command goes to standard output.
fn print_join(urls: &JoinUrls, token: &str, installs: bool) {
    let arguments = format!("agent --server {} --token {token}", shell_word(&urls.url));
    if let Some(internal) = &urls.internal_url {
        let note = format!("On a machine in the server's own network, use --server {} instead.", shell_word(internal));
        let _ = writeln!(std::io::stderr(), "{}", escape(note));
    }
    let mut note = None;
    if installs && stamp().url.is_none() {
        let binary = std::env::current_exe().unwrap_or_else(|_| "this binary".into());
        note = Some(format!(
            "This build has no release URL. Copy {} to the new machine ({}), and run this in its directory:",
            binary.display(),
            std::env::consts::ARCH
        ));
    } else if !installs && std::io::stdout().is_terminal() {
        note =
            Some("This command runs the agent in the foreground. Add --install for one that sets up a service.".into());
    }
    if let Some(note) = note {
        let _ = writeln!(std::io::stderr(), "{}", escape(note));
    }
    if installs {
        print_line(super::install::command_line(stamp(), &arguments));
    } else {
        print_line(format_args!("coracle {arguments}"));
    }
}

/// Random lower-case letters and digits.
fn random(length: usize) -> String {
    const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut rng = rand::rng();
    (0..length).map(|_| char::from(ALPHABET[rng.random_range(0..ALPHABET.len())])).collect()
}

/// The id in `K10<hash>::<id>.<secret>`, `<id>.<secret>` or `<id>`.
fn id_of(token: &str) -> anyhow::Result<String> {
    let login = match Token::parse(token) {
        Ok(Token { login: Login::Bootstrap(login), .. }) => login,
        _ => token.to_owned(),
    };
    let id = login.split('.').next().unwrap_or_default().trim_start_matches(NAME);
    if id.len() == 6 && id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) {
        return Ok(id.to_owned());
    }
    // A whole token is a secret: it is not repeated.
    bail!("invalid token ID: expected 6 lower-case letters or digits, as shown by `coracle token list`");
}

/// The path of the Secret of a token or its ID.
pub(super) fn secret_path(token: &str) -> anyhow::Result<String> {
    Ok(format!("{SECRETS}/{NAME}{}", id_of(token)?))
}

pub(super) fn create(
    client: &Client,
    ttl: Duration,
    description: &str,
    usages: &[String],
    groups: &[String],
) -> anyhow::Result<String> {
    if let Some(odd) = usages.iter().find(|usage| !USAGES.contains(&usage.as_str())) {
        bail!("--usages {odd:?}: expected {}", USAGES.join(" or "));
    }
    if let Some(odd) = groups.iter().find(|group| !group.starts_with("system:bootstrappers:")) {
        bail!("--groups {odd:?}: expected a name that begins with system:bootstrappers:");
    }
    let (id, secret) = (random(6), random(16));
    let now = client.time()?;
    let expiration = (!ttl.is_zero()).then(|| Timestamp::from_second(now.as_second() + ttl.as_secs() as i64));
    let expiration = expiration.transpose()?.map(|at| at.to_string());
    let object = secret_object(&id, &secret, expiration.as_deref(), description, usages, groups);
    let _: Value = client.call(Method::POST, SECRETS, &object)?;
    let token = Token { ca_hash: client.ca_hash(), login: Login::Bootstrap(format!("{id}.{secret}")) };
    Ok(token.to_text())
}

/// A token that admits servers for a limited time. It is stored nowhere.
pub(super) fn expiring_for_servers(client: &Client, data_dir: &Path, lifetime: Duration) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(data_dir.join("server/token")).context("read the server token")?;
    let permanent = Token::parse(&text)?;
    let Login::User(user, secret) = &permanent.login else { bail!("DATA/server/token holds no server token") };
    let expiry = client.time()?.checked_add(lifetime).context("--timeout")?;
    let login = Login::User(user.clone(), expiring_secret::derive(secret, expiry));
    Ok(Token { ca_hash: permanent.ca_hash, login }.to_text())
}

fn secret_object(
    id: &str,
    secret: &str,
    expiration: Option<&str>,
    description: &str,
    usages: &[String],
    groups: &[String],
) -> Value {
    let mut data = json!({ "token-id": id, "token-secret": secret });
    for usage in usages {
        data[format!("usage-bootstrap-{usage}")] = "true".into();
    }
    if let Some(expiration) = expiration {
        data["expiration"] = expiration.into();
    }
    if !description.is_empty() {
        data["description"] = description.into();
    }
    if !groups.is_empty() {
        data["auth-extra-groups"] = groups.join(",").into();
    }
    let meta = json!({ "name": format!("{NAME}{id}"), "namespace": "kube-system" });
    json!({ "apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": TYPE, "stringData": data })
}

fn list(client: &Client, output: Output) -> anyhow::Result<()> {
    let secrets: Value = client.call(Method::GET, &format!("{SECRETS}?fieldSelector=type%3D{TYPE}"), &())?;
    let now = client.time()?;
    let tokens: Vec<Value> = secrets["items"].as_array().into_iter().flatten().map(|s| describe(s, now)).collect();
    if output == Output::Json {
        super::terminal::print_json(&tokens)?;
        return Ok(());
    }
    let row = |token: &Value| {
        let text = |key: &str| token[key].as_str().unwrap_or_default().to_owned();
        [text("id"), text("ttl"), text("expires"), text("usages"), text("description")]
    };
    print_table(["ID", "TTL", "EXPIRES", "USAGES", "DESCRIPTION"], &tokens.iter().map(row).collect::<Vec<_>>());
    Ok(())
}

/// A token without its secret.
fn describe(secret: &Value, now: Timestamp) -> Value {
    let text = |key: &str| {
        let bytes = secret["data"][key].as_str().and_then(|value| STANDARD.decode(value).ok()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let expires = text("expiration");
    let ttl = match expires.parse::<Timestamp>() {
        Ok(at) if at <= now => "expired".to_owned(),
        Ok(at) => age(at.as_second() - now.as_second()),
        Err(_) if expires.is_empty() => "for ever".to_owned(),
        Err(_) => "expired".to_owned(),
    };
    let usages: Vec<_> =
        USAGES.into_iter().filter(|usage| text(&format!("usage-bootstrap-{usage}")) == "true").collect();
    json!({
        "id": text("token-id"), "ttl": ttl, "expires": expires, "usages": usages.join(","),
        "description": text("description"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_listed_without_its_secret() {
        let object =
            secret_object("abcdef", "s3cret", Some("2026-01-01T01:00:00Z"), "for you", &["authentication".into()], &[]);
        let mut stored = object.clone();
        for (key, value) in object["stringData"].as_object().unwrap() {
            stored["data"][key] = STANDARD.encode(value.as_str().unwrap()).into();
        }
        let shown = describe(&stored, "2026-01-01T00:00:00Z".parse().unwrap());
        assert_eq!(shown["ttl"], "1h0m");
        assert_eq!(shown["usages"], "authentication");
        assert!(!shown.to_string().contains("s3cret"));
        assert_eq!(describe(&stored, "2026-01-02T00:00:00Z".parse().unwrap())["ttl"], "expired");
    }

    #[test]
    fn tokens_are_deleted_by_id_or_whole() {
        let whole = format!("K10{}::abcdef.0123456789abcdef", "ab".repeat(32));
        for text in ["abcdef", "abcdef.0123456789abcdef", &whole, "bootstrap-token-abcdef"] {
            assert_eq!(id_of(text).unwrap(), "abcdef", "{text}");
        }
        assert!(!id_of("K10ab::server:s3cret").unwrap_err().to_string().contains("s3cret"));
    }
}
