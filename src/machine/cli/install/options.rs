//! What one run of the installer was given: its arguments, and the variables that the top of `install.sh` lists.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use super::error::InstallError;
use super::k3s;
use super::quoting::{self, Backslash};
use super::settings::{STRAY, Schema, Settings};
use crate::configuration::Role;
use crate::configuration::k3s::replaces_k3s;

/// The flags that are not passed on to the service.
#[cfg(test)]
pub const OWN_FLAGS: [&str; 3] = [QUICKSTART, RESET, UNSET];
const QUICKSTART: &str = "--quickstart";
const RESET: &str = "--reset-settings";
const UNSET: &str = "--unset";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Options {
    /// The role that the arguments or `CORACLE_URL` name.
    pub role: Option<Role>,
    pub given: Settings,
    /// The keys of the earlier settings that are to be removed.
    pub unset: Vec<String>,
    pub resets: bool,
    pub is_quickstart: bool,
    pub is_k3s: bool,
    /// How long to wait for each of the node and the example.
    pub timeout: Duration,
    environment: BTreeMap<String, String>,
    /// The variables that were given under the names of k3s.
    spellings: BTreeMap<String, String>,
}

impl Options {
    pub fn read(schema: &Schema, arguments: &[String]) -> Result<Options, InstallError> {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let mut environment = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        // An upgrade keeps the choice.
        let is_k3s = is_on(&environment, "INSTALL_CORACLE_AS_K3S") || replaces_k3s();
        let spellings = k3s::adopt_variables(&mut environment, is_k3s);
        let mut options = Options {
            role: None,
            given: Settings::default(),
            unset: Vec::new(),
            resets: false,
            is_quickstart: false,
            is_k3s,
            timeout: DEFAULT_TIMEOUT,
            environment,
            spellings,
        };
        if let Some(value) = options.text("INSTALL_CORACLE_TIMEOUT") {
            let seconds =
                value.parse::<u32>().map_err(|_| options.invalid("INSTALL_CORACLE_TIMEOUT", "a number of seconds"))?;
            options.timeout = Duration::from_secs(seconds.into());
        }
        if options.text("CORACLE_URL").is_some_and(|url| url.strip_prefix("https://").is_none_or(str::is_empty)) {
            return Err(options.invalid("CORACLE_URL", "https://SERVER:6443"));
        }
        let first = quoting::split(options.text("INSTALL_CORACLE_EXEC").unwrap_or_default(), Backslash::Literal);
        if first.unclosed.is_some() {
            return Err(InstallError::UnclosedQuote(options.spelling("INSTALL_CORACLE_EXEC")));
        }
        let words = options.take_own_flags(schema, [&first.words[..], arguments].concat())?;
        options.given = Settings::given(schema, &words, &options.environment)?;
        // Only secrets and the installer's own flags may precede the role.
        options.role = if options.given.flags.first().is_some_and(|flag| flag.key == STRAY) {
            let word = options.given.flags.remove(0).words.concat();
            Some(Role::from_str(&word, false).map_err(|_| InstallError::UnknownCommand(word))?)
        } else {
            options.text("CORACLE_URL").map(|_| Role::Agent)
        };
        Ok(options)
    }

    /// Returns the other words.
    fn take_own_flags(&mut self, schema: &Schema, words: Vec<String>) -> Result<Vec<String>, InstallError> {
        let (mut words, mut others) = (words.into_iter(), Vec::new());
        while let Some(word) = words.next() {
            match (word.as_str(), word.split_once('=')) {
                (QUICKSTART, _) => self.is_quickstart = true,
                (RESET, _) => self.resets = true,
                (UNSET, _) => {
                    let name = words.next().ok_or_else(|| InstallError::MissingValue(UNSET.to_owned()))?;
                    self.unset.push(schema.key(&name));
                }
                (_, Some((UNSET, name))) => self.unset.push(schema.key(name)),
                _ => others.push(word),
            }
        }
        Ok(others)
    }

    /// The value of a variable, unless it is empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    pub fn is_on(&self, name: &str) -> bool {
        is_on(&self.environment, name)
    }

    /// The name under which the user has set a variable.
    pub fn spelling(&self, name: &str) -> String {
        self.spellings.get(name).map_or(name, String::as_str).to_owned()
    }

    /// The error about the value of a variable.
    pub fn invalid(&self, name: &str, expected: &'static str) -> InstallError {
        InstallError::Variable {
            name: self.spelling(name),
            value: self.text(name).unwrap_or_default().to_owned(),
            expected,
        }
    }

    pub fn enables(&self) -> bool {
        !self.is_on("INSTALL_CORACLE_SKIP_ENABLE")
    }

    pub fn starts(&self) -> bool {
        self.enables() && !self.is_on("INSTALL_CORACLE_SKIP_START")
    }

    pub fn may_write_beside_binary(&self) -> bool {
        !self.is_on("INSTALL_CORACLE_BIN_DIR_READ_ONLY")
    }

    pub fn unsets(&self, key: &str) -> bool {
        self.unset.iter().any(|unset| unset == key)
    }
}

fn is_on(environment: &BTreeMap<String, String>, name: &str) -> bool {
    environment.get(name).is_some_and(|value| value == "true" || value == "1")
}
