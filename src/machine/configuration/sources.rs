//! The command line and the environment of `coracle server` and `coracle agent`, read as k3s reads them.

use clap::Arg;
use coracle_schema::text::parse_bool;

use super::value::{Layer, Origin, Value, is_count, is_switch, may_be_empty};
use crate::configuration::k3s::keys;

/// Lists the flags that [`super::exposure`] has moved into variables. Messages still name them as the user gave them.
pub const MOVED_FLAGS: &str = "CORACLE_MOVED_FLAGS";

/// Reads an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The flag of a command that a key names: by its name, the name that k3s has for it, or its letter.
pub fn find_flag<'a>(command: &'a clap::Command, key: &str) -> Option<&'a Arg> {
    // To k3s `v` is a level, not a count.
    let letter = key.parse::<char>().ok().filter(|letter| *letter != 'v');
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(key)
            || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&key))
            || (letter.is_some() && flag.get_short() == letter)
    })
}

/// The name under which a setting is merged, and whether it takes a value.
fn describe<'a>(command: &'a clap::Command, key: &str) -> Option<(&'a str, bool)> {
    match find_flag(command, key) {
        Some(flag) => Some((flag.get_long()?, !is_switch(flag) && !is_count(flag))),
        None => keys::find(key).map(|key| (key.name, key.takes_value)),
    }
}

/// The settings on a command line.
///
/// # Errors
/// The first argument that is no setting, such as `--help`, or that lacks its value.
pub fn command_line(command: &clap::Command, arguments: &[String]) -> Result<Layer, String> {
    let (mut layer, mut verbose) = (Layer::new(), 0_usize);
    let mut arguments = arguments.iter().peekable();
    while let Some(argument) = arguments.next() {
        let Some(flag) = argument.strip_prefix('-') else { return Err(argument.clone()) };
        let is_level = flag == "v" && arguments.peek().is_some_and(|next| next.parse::<u8>().is_ok());
        if flag == "-verbose" || (!is_level && !flag.is_empty() && flag.bytes().all(|letter| letter == b'v')) {
            verbose += if flag == "-verbose" { 1 } else { flag.len() };
            continue;
        }
        let (key, attached) = split(command, flag);
        let Some((name, takes_value)) = describe(command, key) else { return Err(argument.clone()) };
        let text = match attached {
            Some(text) => text,
            None if takes_value => {
                // A value that a script left out must not swallow the next flag.
                let is_value = |next: &&String| name.ends_with("-arg") || !next.starts_with("--");
                arguments.next_if(is_value).ok_or_else(|| argument.clone())?.as_str()
            }
            None => arguments.next_if(|next| parse_bool(next).is_some()).map_or("true", String::as_str),
        };
        layer.entry(name.to_owned()).or_default().push(Value::new(name, text, Origin::CommandLine));
    }
    if verbose > 0 {
        layer.insert(
            "verbose".to_owned(),
            vec![Value::new("verbose", &verbose.min(2).to_string(), Origin::CommandLine)],
        );
    }
    Ok(layer)
}

/// The settings in the environment and on a command line, without the arguments that are no settings.
pub fn lenient(command: &clap::Command, arguments: &[String], variables: Environment<'_>) -> Layer {
    let (mut layer, mut arguments) = (environment(command, variables), arguments.to_vec());
    loop {
        match command_line(command, &arguments) {
            Ok(given) => {
                layer.extend(given);
                return layer;
            }
            Err(invalid) => arguments.retain(|argument| *argument != invalid),
        }
    }
}

/// The key and the attached value of an argument without its first hyphen: `-name=value`, `name=value`, `d=value`, `dvalue`.
fn split<'a>(command: &clap::Command, flag: &'a str) -> (&'a str, Option<&'a str>) {
    let long = flag.strip_prefix('-').unwrap_or(flag);
    let (key, value) = long.split_once('=').map_or((long, None), |(key, value)| (key, Some(value)));
    match flag.split_at_checked(1) {
        Some((letter, rest)) if letter != "-" && describe(command, key).is_none() => (letter, Some(rest)),
        _ => (key, value),
    }
}

/// The variable of a flag.
pub fn variable(flag: &Arg) -> Option<String> {
    match flag.get_env() {
        Some(name) => name.to_str().map(str::to_owned),
        // CORACLE_LOG holds the filter of the log.
        None => flag.get_long().filter(|name| *name != "log").map(variable_of),
    }
}

/// The variable that is derived from a key.
pub fn variable_of(key: &str) -> String {
    format!("CORACLE_{}", key.to_ascii_uppercase().replace('-', "_"))
}

/// The settings in variables with k3s's prefix, as `k3s.service.env` has them.
pub fn k3s_environment(command: &clap::Command, variables: Environment<'_>) -> Layer {
    let rename = |name: &str| name.replacen("CORACLE_", "K3S_", 1);
    let mut layer = environment(command, &|name: &str| variables(&rename(name)));
    for value in layer.values_mut().flatten() {
        if let Origin::Variable(name) = &mut value.origin {
            *name = rename(name.as_str());
        }
    }
    layer
}

/// The settings in the environment. An empty variable is not set, as in a Compose file that passes an unset one on.
pub fn environment(command: &clap::Command, environment: Environment<'_>) -> Layer {
    let ours = command.get_arguments().filter_map(|flag| Some((flag.get_long()?, variable(flag)?)));
    // The variable of k3s's name for a flag comes first, so that the flag's own replaces it.
    let foreign = keys::all().filter_map(|key| match find_flag(command, key.name).and_then(Arg::get_long) {
        Some(name) if name == key.name => None,
        name => Some((name.unwrap_or(key.name), variable_of(key.name))),
    });
    let mut layer = Layer::new();
    let moved = environment(MOVED_FLAGS).unwrap_or_default();
    for (name, variable) in foreign.chain(ours) {
        if let Some(text) = environment(&variable).filter(|text| !text.trim().is_empty() || may_be_empty(name)) {
            let was_flag = moved.split(',').any(|flag| flag == name);
            let origin = if was_flag { Origin::CommandLine } else { Origin::Variable(variable) };
            layer.insert(name.to_owned(), vec![Value::new(name, &text, origin)]);
        }
    }
    layer
}
