//! `coracle report`: one archive for a bug report, without secrets.
//!
//! Nothing is included unless a part names it, and all text passes the scrubber on its way into the archive.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `part` | one file, with its deadline and size limit |
//! | `machine` | the parts that need no server |
//! | `cluster` | the parts from the API, and the fields that they may have |
//! | `secrets` | where this machine has secret values |
//! | `scrubber` | removes them from text |

mod cluster;
mod machine;
mod part;
mod scrubber;
mod secrets;

use std::fmt::Write;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use coracle_apimachinery::redact::HIDDEN;
use coracle_node::lock::DataDirLock;
use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::Mutex;
use serde_json::Value;

use self::part::{Collected, Part};
use self::scrubber::Scrubber;
use super::client::{Instance, print_line, require_access};
use super::invocation::Invocation;
use super::terminal;
use crate::configuration::is_agent;

const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// The directory in the archive.
const FOLDER: &str = "coracle-report";
const NOTICE: &str = "\
Left out: Secrets, ConfigMaps, keys, tokens, annotations, and the variables, arguments and logs of containers.
Values that errors quote, and known and recognizable secrets, are replaced with <hidden>.
Names, addresses and images remain. Read the files before you publish them.";

/// `coracle report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Archive to create (default: coracle-report-TIME.tar.gz in the current directory)
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Log file to include, for a process that has ended and was not started as a service
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// Time after which a part that has not finished is recorded as failed
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = super::duration::parse)]
    pub timeout: Duration,
}

/// Runs the command. It succeeds if the archive is written, whichever parts have failed.
pub fn run(args: &ReportArgs) -> anyhow::Result<ExitCode> {
    ensure!((Duration::from_secs(1)..=MAX_TIMEOUT).contains(&args.timeout), "--timeout: expected 1s to 1h");
    let absolute = |path: &Option<PathBuf>| path.as_ref().map(std::path::absolute).transpose();
    let instance =
        Instance { data_dir: std::path::absolute(&args.instance.data_dir)?, config: absolute(&args.instance.config)? };
    let now = jiff::Timestamp::now();
    let default = || format!("{FOLDER}-{}.tar.gz", now.strftime("%Y%m%d-%H%M%S")).into();
    let (path, log_file) = (std::path::absolute(args.file.clone().unwrap_or_else(default))?, absolute(&args.log_file)?);
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file =
        file.with_context(|| format!("cannot create {}; name a new file in a writable directory", path.display()))?;
    let written = gather(instance, log_file, args.timeout).and_then(|(parts, index)| {
        let readme = format!("Report of Coracle {} at {now:.0}\n\n{index}", coracle_server::version());
        write(&file, &readme, &parts, now).with_context(|| format!("write {}", path.display()))?;
        Ok(index)
    });
    let index = written.inspect_err(|_| drop(fs::remove_file(&path)))?;
    // The user who ran sudo has to copy the file.
    let id = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let _ = std::os::unix::fs::fchown(&file, id("SUDO_UID"), id("SUDO_GID"));
    index.lines().for_each(print_line);
    print_line("");
    print_line(format_args!("Wrote {} ({} KiB)", path.display(), file.metadata()?.len().div_ceil(1024)));
    Ok(ExitCode::SUCCESS)
}

/// The scrubbed parts, and the text that describes them.
fn gather(
    instance: Instance,
    log_file: Option<PathBuf>,
    timeout: Duration,
) -> anyhow::Result<(Vec<Collected>, String)> {
    let (sender, planned) = mpsc::channel();
    std::thread::spawn(move || sender.send(plan(&instance, log_file.as_deref())));
    // Without the secrets of this machine nothing could be scrubbed.
    let planned = planned.recv_timeout(timeout).context("read the data directory and the configuration")?;
    let Plan { parts, scrubber, mut notes } = planned?;
    let mut parts = part::collect(parts, timeout);
    hide_refused_settings(&mut parts);
    let scrubber = scrubber.lock();
    parts.iter_mut().for_each(|part| scrub(part, &scrubber));
    for part in parts.extract_if(.., |part| part.name.is_empty()).filter(|part| part.error.is_some()) {
        notes.push(format!(
            "Logs and messages were not searched for {}: the API did not list them all.",
            part.description
        ));
    }
    let index =
        format!("{}\n{}{NOTICE}\n", index(&parts), notes.iter().map(|note| format!("{note}\n")).collect::<String>());
    Ok((parts, index))
}

struct Plan {
    parts: Vec<Part>,
    scrubber: Arc<Mutex<Scrubber>>,
    /// What the reader must know about missing parts.
    notes: Vec<String>,
}

fn plan(instance: &Instance, log_file: Option<&Path>) -> anyhow::Result<Plan> {
    let (data_dir, mut notes) = (&instance.data_dir, Vec::new());
    require_access(data_dir)?;
    let (assumed, found) = (Invocation::assume(data_dir, instance.config.as_deref()), Invocation::find(data_dir));
    let mut scrubber = Scrubber::default();
    secrets::learn(&assumed, data_dir, &mut scrubber);
    match &found {
        Some(invocation) => {
            // Its settings may be relative paths. A service runs in the root directory.
            let directory =
                DataDirLock::holder(data_dir).map_or_else(|| "/".to_owned(), |pid| format!("/proc/{pid}/cwd"));
            let _ = std::env::set_current_dir(directory);
            secrets::learn(invocation, data_dir, &mut scrubber);
        }
        None => notes.push("No process or service was found, so its flags and variables are missing, and logs were not searched for them.".to_owned()),
    }
    let (invocation, scrubber) = (found.unwrap_or(assumed), Arc::new(Mutex::new(scrubber)));
    let logs = machine::logs(data_dir, &invocation, log_file);
    let mut parts = machine::parts(instance, invocation);
    parts.extend(logs);
    if is_agent(data_dir) {
        notes.push("A report from a server also has the metrics of this node and a summary of the cluster.".to_owned());
    } else {
        parts.extend(cluster::parts(instance));
        parts.push(cluster::secrets(instance, scrubber.clone()));
    }
    Ok(Plan { parts, scrubber, notes })
}

/// The list of the settings also has the values that a start has refused, such as a name that a wrong indentation has joined with
/// the next line. They are hidden there as in the error.
fn hide_refused_settings(parts: &mut [Collected]) {
    let without_value = |line: &str| {
        let (name, rest) = line.strip_prefix("set=")?.split_once(": ")?;
        let mut splits = rest.match_indices(" (").map(|(position, _)| rest.split_at(position));
        let (_, source) = splits.find(|(value, _)| {
            // A node's name is checked in lower case.
            let refusals = [format!("{name} {value:?}:"), format!("{name} {:?}:", value.to_lowercase())];
            refusals.iter().any(|refusal| parts.iter().any(|part| part.text.contains(refusal)))
        })?;
        Some(format!("set={name}: {HIDDEN}{source}"))
    };
    let Some(index) = parts.iter().position(|part| part.name == machine::SETTINGS) else { return };
    let lines = parts[index].text.lines().map(|line| without_value(line).unwrap_or_else(|| line.to_owned()) + "\n");
    let text = lines.collect();
    parts[index].text = text;
}

fn scrub(part: &mut Collected, scrubber: &Scrubber) {
    let document = |text: &str, print: fn(&Value) -> String| match serde_json::from_str(text) {
        Ok(mut value) => {
            scrubber.scrub_json(&mut value);
            coracle_apimachinery::printable::json(print(&value)) + "\n"
        }
        Err(_) => scrubber.scrub(text),
    };
    part.text = match part.name.rsplit('.').next() {
        Some("json") => document(&part.text, |value| format!("{value:#}")),
        Some("jsonl") => part.text.lines().map(|line| document(line, Value::to_string)).collect(),
        _ => scrubber.scrub(&part.text),
    };
    part.description = scrubber.scrub(&part.description);
    part.error = part.error.as_deref().map(|error| scrubber.scrub(error));
}

/// The files, then the parts that have failed, grouped by their error.
fn index(parts: &[Collected]) -> String {
    let (mut text, mut failures) = (String::new(), Vec::<(&str, Vec<&str>)>::new());
    for part in parts {
        if !part.text.is_empty() {
            let _ = writeln!(text, "{:<38}{}", part.name, terminal::escape(&part.description));
        }
        let Some(error) = part.error.as_deref() else { continue };
        match failures.iter_mut().find(|(known, _)| *known == error) {
            Some((_, names)) => names.push(&part.name),
            None => failures.push((error, vec![&part.name])),
        }
    }
    for (error, names) in failures {
        let _ = writeln!(text, "\nMissing or incomplete: {}", names.join(", "));
        for line in error.trim_start_matches("coracle: ").lines() {
            let _ = writeln!(text, "  {}", terminal::escape(line));
        }
    }
    text
}

fn write(file: &File, readme: &str, parts: &[Collected], now: jiff::Timestamp) -> std::io::Result<()> {
    // The same types as for the backup of `reset-identity`, so that the binary has this code once.
    let mut archive = tar::Builder::new(GzEncoder::new(file.try_clone()?, Compression::default()));
    let files = parts.iter().map(|part| (part.name.as_str(), part.text.as_str())).filter(|(_, text)| !text.is_empty());
    for (name, text) in [("README.txt", readme)].into_iter().chain(files) {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().try_into().unwrap_or(0));
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, format!("{FOLDER}/{name}").as_str(), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_a_start_has_refused_is_hidden_among_the_settings() {
        let part = |name: &str, text: &str| Collected {
            name: name.to_owned(),
            description: String::new(),
            text: text.to_owned(),
            error: None,
        };
        let mut parts = [
            part(machine::SETTINGS, "set=tls-san: a db:x\" (y) (flag)\nset=tls-san: b (flag)\n"),
            part("last-error.txt", r#"--tls-san "a db:x\" (y)": expected a DNS name"#),
        ];
        hide_refused_settings(&mut parts);
        assert_eq!(parts[0].text, "set=tls-san: <hidden> (flag)\nset=tls-san: b (flag)\n");
    }

    #[test]
    fn a_refused_value_is_hidden_if_only_the_list_has_its_error() {
        for (name, value) in
            [("token-file", "s3cret"), ("server", "K10abc::server:s3cret"), ("node-label", "a=s3cret!")]
        {
            let text = format!("set={name}: {value} (file /c, line 1)\nrefused=/c: line 1: {name} {value:?}: wrong\n");
            let mut parts =
                [Collected { name: machine::SETTINGS.to_owned(), description: String::new(), text, error: None }];
            hide_refused_settings(&mut parts);
            scrub(&mut parts[0], &Scrubber::default());
            assert!(!parts[0].text.contains("s3cret"), "{}", parts[0].text);
        }
    }
}
