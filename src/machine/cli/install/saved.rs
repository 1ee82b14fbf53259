//! Reads the settings of the installed service. Its files may have been edited, so nothing in them is run.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use coracle_migrate::switch::files;
use coracle_node::DATA_DIR;

use super::error::InstallError;
use super::options::Options;
use super::quoting::{self, Backslash};
use super::service::{self, Init, Service};
use super::settings::{self, Schema, Settings};
use crate::cli::terminal::shell_word;
use crate::configuration::{Role, secrecy};

/// Returns the role of the service, if it has one, and its settings.
pub fn read(schema: &Schema, options: &Options, service: &Service) -> Result<(Option<Role>, Settings), InstallError> {
    let (file, command, variables) = match service.init {
        Init::Systemd => {
            let unit = text(&service.file())?.replace("\\\n", " ");
            let starts = unit.lines().filter_map(|line| Some(line.strip_prefix("ExecStart=")?.split_once(' ')?.1));
            let line = Vec::from_iter(starts).join(" ");
            if line.replace("$$", "").contains('$') {
                refuse(options, "uses a variable", &service.file())?;
            }
            (service.file(), quoting::unescape_systemd(&line), text(&service.environment_file())?)
        }
        Init::OpenRc => {
            let script = text(&service.file())?;
            let quoted = Vec::from_iter(script.lines().filter_map(|line| line.strip_prefix("command_args="))).join(" ");
            (service.file(), words(&quoted, &service.file())?.join(" "), text(&service.environment_file())?)
        }
        Init::None => {
            let Some((role, file)) = find_start_file(options, service) else { return Ok((None, Settings::default())) };
            let content = text(&file)?;
            let (arguments, variables) = content.split_once('\n').unwrap_or((&content, ""));
            (file, format!("{} {arguments}", role.name()), variables.to_owned())
        }
    };
    let words = words(&command, &file)?;
    let role = words.first().and_then(|word| Role::from_str(word, false).ok());
    if role.is_none() && !words.is_empty() {
        refuse(options, "does not start with 'coracle server' or 'coracle agent'", &file)?;
    }
    let mut settings = read_variables(&variables)?;
    settings.flags = schema.flags(&words[usize::from(role.is_some())..]);
    // Earlier installers saved secrets among the flags.
    settings.hide_secrets(schema);
    Ok((role, settings))
}

/// What a new installation needs in place of a service with this `command`. Variables may be secret, so they are only named.
pub fn reminder(command: &[String], variables: &str, data_dir: &Path) -> Option<String> {
    let (schema, (role, arguments)) = (Schema::load(), command.split_first()?);
    let mut settings = Settings { flags: schema.flags(arguments), ..read_variables(variables).unwrap_or_default() };
    // Earlier installers saved secrets among the flags.
    settings.hide_secrets(&schema);
    let foreign = settings.foreign.into_iter().map(|(name, _)| name);
    let mut names = Vec::from_iter(settings.variables.into_keys().chain(foreign));
    names.retain(|name| schema.key(name) != "data-dir");
    let mut words = vec![role.clone()];
    if data_dir != Path::new(DATA_DIR) {
        words.extend(["--data-dir".to_owned(), data_dir.display().to_string()]);
    }
    for flag in settings.flags.into_iter().filter(|flag| flag.key != "data-dir") {
        if flag.words.iter().all(|word| secrecy::in_value(word).is_empty()) {
            words.extend(flag.words);
        } else {
            names.push(format!("--{}", flag.key));
        }
    }
    if words == [Role::Server.name()] && names.is_empty() {
        return None;
    }
    let line = Vec::from_iter(words.iter().map(|word| shell_word(word))).join(" ");
    let rest = if names.is_empty() { String::new() } else { format!("\nand your values of {}", names.join(", ")) };
    Some(format!("to continue with this data, give a new installation these arguments:\n  {line}{rest}"))
}

/// The role is required, because an agent whose command is not understood must not become a server.
fn refuse(options: &Options, problem: &'static str, file: &Path) -> Result<(), InstallError> {
    if options.resets && options.role.is_some() {
        return Ok(());
    }
    Err(InstallError::SavedCommand { problem, file: file.to_owned() })
}

/// Without a service manager, the settings are in the data directory, which this run may not name.
fn find_start_file(options: &Options, service: &Service) -> Option<(Role, PathBuf)> {
    let data_dir = options.given.value(service.role, "data-dir").map(PathBuf::from);
    let data_dir =
        data_dir.or_else(|| service.linked_data_dir().filter(|path| path.exists())).unwrap_or_else(|| DATA_DIR.into());
    let roles = [service.role, options.role.unwrap_or(Role::Agent)];
    let files = roles.into_iter().map(|role| (role, service::start_file(&data_dir, role)));
    // A machine that was prepared as a server and has joined as an agent has both files.
    let linked = service.start_link.canonicalize().ok();
    files.filter(|(_, file)| file.is_file()).min_by_key(|(_, file)| file.canonicalize().ok() != linked)
}

fn read_variables(text: &str) -> Result<Settings, InstallError> {
    let (mut settings, mut lines) = (Settings::default(), text.lines());
    while let Some(line) = lines.next() {
        let line = line.trim_start();
        let Some((name, rest)) = line.strip_prefix("export ").unwrap_or(line).split_once('=') else { continue };
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_name || !name.starts_with(|first: char| !first.is_ascii_digit()) {
            continue;
        }
        let mut written = rest.to_owned();
        let value = loop {
            // Two backslashes stand for one, and do not continue the line.
            let is_continued = written.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
            if written.starts_with(['"', '\'']) {
                let split = quoting::split(&written, Backslash::Escapes);
                if split.unclosed.is_none() {
                    break split.words.concat();
                }
            } else if !is_continued || lines.clone().next().is_none() {
                break written.replace("\\\n", "").trim_end().to_owned();
            }
            let more = lines.next().ok_or_else(|| InstallError::UnclosedQuote(format!("the saved variable {name}")))?;
            written = format!("{written}\n{more}");
        };
        if settings::is_for_service(name) {
            settings.variables.insert(name.to_owned(), value);
        } else {
            settings.foreign.push((name.to_owned(), format!("{name}={written}")));
        }
    }
    Ok(settings)
}

fn words(line: &str, file: &Path) -> Result<Vec<String>, InstallError> {
    let split = quoting::split(line, Backslash::Escapes);
    match split.unclosed {
        None => Ok(split.words),
        Some(_) => Err(InstallError::UnclosedQuote(file.display().to_string())),
    }
}

/// A missing file is empty.
fn text(path: &Path) -> Result<String, InstallError> {
    Ok(String::from_utf8_lossy(&files::read(path)?.unwrap_or_default()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_were_added_by_hand_are_copied_as_they_are() {
        let text = "set -a\n# A=b\nexport PATH=$PATH:/x\nCORACLE_NODE_NAME=\"\\$a\"\nNOTE='one\nB=two'\nset +a\n";
        let settings = read_variables(text).unwrap();
        assert_eq!(settings.variables["CORACLE_NODE_NAME"], "$a");
        assert_eq!(settings.environment_file(), "CORACLE_NODE_NAME=\"\\$a\"\nPATH=$PATH:/x\nNOTE='one\nB=two'\n");
        assert!(matches!(read_variables("A='b\n"), Err(InstallError::UnclosedQuote(_))));
    }
}
