//! Which instance `coracle uninstall` removes: the one that a server with the same flags, environment and configuration would run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::cli::install::quoting::{self, Backslash};
use crate::configuration;

/// The services of a package. The administrator enables one of them.
pub(super) const PACKAGED_SERVICES: [&str; 2] = ["coracle", "coracle-agent"];

/// The package that owns the binary and the files of the services.
pub(super) struct Package<'a> {
    /// `deb`, `rpm`, `apk` or `image`.
    pub format: String,
    pub units: &'a Path,
}

impl Package<'_> {
    /// The command that removes the package; an image has none.
    pub fn remove_command(&self) -> Option<&'static str> {
        match self.format.as_str() {
            "deb" => Some("apt-get remove coracle"),
            "rpm" => Some("rpm --erase coracle"),
            "apk" => Some("apk del coracle"),
            _ => None,
        }
    }
}

/// Where install.sh or a package puts things.
pub(super) struct Layout<'a> {
    pub units: &'a Path,
    /// The folder of OpenRC's services.
    pub scripts: &'a Path,
    pub binary: &'a Path,
    pub package: Option<Package<'a>>,
    pub config: &'a Path,
    pub data_dir: &'a Path,
    pub syntax: configuration::file::Syntax,
}

/// What the caller's environment and `--config` name.
#[derive(Default)]
pub(super) struct Selection {
    pub data_dir: Option<PathBuf>,
    pub config: Option<PathBuf>,
}

/// What is removed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub data_dir: PathBuf,
    /// It is the installed instance: units, binary and configuration go with it.
    pub installed: bool,
    /// Data folders of other units, which stay.
    pub others: Vec<PathBuf>,
}

impl Layout<'_> {
    /// The services that install.sh made for the installed binary: `coracle`, `coracle-agent` or another name. Those of
    /// systemd end in `.service`. Of a package's services, only the enabled ones count.
    pub fn units(&self) -> Vec<String> {
        let directories = match self.package {
            Some(_) => [self.units.join("multi-user.target.wants"), self.scripts.with_file_name("runlevels/default")],
            None => [self.units.to_owned(), self.scripts.to_owned()],
        };
        let entries = directories.into_iter().flat_map(std::fs::read_dir).flatten();
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.starts_with("coracle") && self.start(name).is_some()).collect()
    }

    /// The file that defines a service.
    pub fn file_of(&self, unit: &str) -> PathBuf {
        let own = if unit.ends_with(".service") { self.units } else { self.scripts }.join(unit);
        // A copy in the administrator's directory overrides the package's unit.
        self.package.as_ref().filter(|_| !own.exists()).map_or(own, |package| package.units.join(unit))
    }

    /// The file with its environment.
    pub fn environment_of(&self, unit: &str) -> PathBuf {
        if unit.ends_with(".service") {
            self.units.join(format!("{unit}.env"))
        } else {
            self.scripts.with_file_name("conf.d").join(unit)
        }
    }

    /// The arguments of a service, if it runs the installed binary.
    pub fn start(&self, unit: &str) -> Option<Vec<String>> {
        let text = std::fs::read_to_string(self.file_of(unit)).ok()?;
        let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
        if unit.ends_with(".service") {
            let line = value(&format!("ExecStart={} ", self.binary.display()))?;
            return Some(words(&quoting::unescape_systemd(line)));
        }
        let command = words(value("command=")?).pop().filter(|command| Path::new(command) == self.binary);
        command.and(Some(words(&words(value("command_args=")?).pop()?)))
    }

    /// The value of a flag in a unit's arguments or environment.
    pub fn setting(&self, unit: &str, long: &str, short: Option<&str>, variable: &str) -> Option<String> {
        let value = flag(&self.start(unit).unwrap_or_default(), long, short);
        value.or_else(|| self.environment(unit).remove(variable)).filter(|value| !value.is_empty())
    }

    /// The variables in a unit's environment file.
    pub fn environment(&self, unit: &str) -> BTreeMap<String, String> {
        let text = std::fs::read_to_string(self.environment_of(unit)).unwrap_or_default();
        let assignments = text.lines().filter_map(|line| line.split_once('='));
        assignments.map(|(name, value)| (name.to_owned(), words(value).pop().unwrap_or_default())).collect()
    }

    /// The data folder by `config`; without one, that of the installed instance.
    pub fn data_dir_with(&self, config: Option<&Path>) -> anyhow::Result<PathBuf> {
        match config {
            Some(config) => self.configured(Some(config)),
            None => Ok(self.target(Selection::default())?.data_dir),
        }
    }

    /// The data folder that a unit runs with.
    pub fn data_dir_of(&self, unit: &str) -> anyhow::Result<PathBuf> {
        // A unit's working directory is the root.
        let setting = |long, short, variable| {
            self.setting(unit, long, Some(short), variable).map(|value| Path::new("/").join(value))
        };
        if let Some(data_dir) = setting("--data-dir", "-d", "CORACLE_DATA_DIR") {
            return Ok(data_dir);
        }
        let config = setting("--config", "-c", "CORACLE_CONFIG_FILE");
        Ok(Path::new("/").join(self.configured(config.as_deref())?))
    }

    /// The data folder by a configuration file, or by the default one.
    fn configured(&self, config: Option<&Path>) -> anyhow::Result<PathBuf> {
        let named = configuration::data_dir(config.unwrap_or(self.config), config.is_some(), self.syntax)?;
        Ok(named.unwrap_or_else(|| self.data_dir.to_owned()))
    }

    /// The instance to remove when `--data-dir` is not given.
    ///
    /// # Errors
    /// A configuration file cannot be read: a guess could delete another instance.
    pub fn target(&self, selection: Selection) -> anyhow::Result<Target> {
        let units = self.units();
        let mut installed: BTreeSet<_> = units.iter().map(|unit| self.data_dir_of(unit)).collect::<Result<_, _>>()?;
        if installed.is_empty() {
            installed.insert(self.configured(None)?);
        }
        let selected = match selection {
            Selection { data_dir: Some(data_dir), .. } => data_dir,
            Selection { config: Some(config), .. } => self.configured(Some(&config))?,
            Selection { .. } => {
                let only = installed.first().filter(|_| installed.len() == 1).cloned();
                let data_dir = only.map_or_else(|| self.configured(None), Ok)?;
                installed.remove(&data_dir);
                return Ok(Target { data_dir, installed: true, others: installed.into_iter().collect() });
            }
        };
        let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let installed = installed.iter().all(|data_dir| resolved(data_dir) == resolved(&selected));
        Ok(Target { data_dir: selected, installed, others: Vec::new() })
    }
}

/// The last value of a flag.
fn flag(arguments: &[String], long: &str, short: Option<&str>) -> Option<String> {
    let value = |(index, argument): (usize, &String)| {
        // One hyphen is enough, as for k3s.
        let argument = if argument.starts_with(&long[1..]) { &format!("-{argument}") } else { argument };
        if argument == long || Some(argument.as_str()) == short {
            // A switch has no value.
            return Some(
                arguments
                    .get(index + 1)
                    .filter(|next| !next.starts_with('-'))
                    .map_or("true", String::as_str)
                    .to_owned(),
            );
        }
        let is_long = || configuration::is_long_flag(argument);
        let attached = short
            .and_then(|short| argument.strip_prefix(short))
            .filter(|_| !is_long())
            .map(|rest| rest.strip_prefix('=').unwrap_or(rest));
        attached.or_else(|| argument.strip_prefix(long)?.strip_prefix('=')).map(str::to_owned)
    };
    arguments.iter().enumerate().rev().find_map(value)
}

fn words(line: &str) -> Vec<String> {
    quoting::split(line, Backslash::Escapes).words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_layout(test: impl FnOnce(&Layout<'_>, &dyn Fn(&str, &str))) {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("config.yaml");
        let binary = Path::new("/usr/local/bin/coracle");
        let scripts = dir.path().join("init.d");
        for folder in ["init.d", "conf.d"] {
            std::fs::create_dir(dir.path().join(folder)).unwrap();
        }
        let data_dir = Path::new("/default");
        let layout = Layout {
            units: dir.path(),
            scripts: &scripts,
            binary,
            package: None,
            config: &config,
            data_dir,
            syntax: configuration::file::Syntax::Strict,
        };
        test(&layout, &|name, text| std::fs::write(dir.path().join(name), text).unwrap());
    }

    #[test]
    fn only_units_of_the_installed_binary_are_removed() {
        with_layout(|layout, write| {
            write("coracle.service", "[Service]\nExecStart=/usr/local/bin/coracle server \n");
            write("coracle-agent.service", "[Service]\nExecStart=/usr/local/bin/coracle agent '--node-name=a'\n");
            write("coracle-other.service", "[Service]\nExecStart=/opt/bin/coracle server\n");
            write("coracles.service.env", "ExecStart=/usr/local/bin/coracle server\n");
            write("else.service", "[Service]\nExecStart=/usr/local/bin/coracle server\n");
            let mut found = layout.units();
            found.sort();
            assert_eq!(found, ["coracle-agent.service", "coracle.service"]);
        });
    }

    #[test]
    fn the_enabled_service_of_a_package_names_the_data_directory() {
        with_layout(|layout, write| {
            let units = layout.units.join("lib");
            for directory in [&units, &layout.units.join("multi-user.target.wants")] {
                std::fs::create_dir(directory).unwrap();
            }
            let package = Some(Package { format: "deb".into(), units: &units });
            let layout = Layout { package, binary: Path::new("/usr/bin/coracle"), ..*layout };
            write("lib/coracle.service", "ExecStart=/usr/bin/coracle server \n");
            write("lib/coracle-agent.service", "ExecStart=/usr/bin/coracle agent \n");
            write("coracle-agent.service.env", "CORACLE_DATA_DIR=/agent\n");
            assert!(layout.units().is_empty());
            write("multi-user.target.wants/coracle-agent.service", "");
            assert_eq!(layout.units(), ["coracle-agent.service"]);
            assert_eq!(layout.data_dir_with(None).unwrap(), Path::new("/agent"));
            write("coracle-agent.service", "ExecStart=/usr/bin/coracle agent --data-dir /edited\n");
            assert_eq!(layout.data_dir_with(None).unwrap(), Path::new("/edited"));
        });
    }

    #[test]
    fn a_service_of_openrc_names_its_data_folder() {
        with_layout(|layout, write| {
            let script = |args: &str| format!("command='/usr/local/bin/coracle' \ncommand_args={args}\n");
            write("init.d/coracle", &script("'server '"));
            write("conf.d/coracle", "set -a\nCORACLE_DATA_DIR=\"/by env\"\nset +a\n");
            assert_eq!(layout.units(), ["coracle"]);
            assert_eq!(layout.target(Selection::default()).unwrap().data_dir, Path::new("/by env"));
            write("init.d/coracle", &script(r"'server '\''--data-dir=/a b'\'' '"));
            assert_eq!(layout.target(Selection::default()).unwrap().data_dir, Path::new("/a b"));
        });
    }

    #[test]
    fn the_instance_is_the_one_that_a_server_would_run() {
        with_layout(|layout, write| {
            let target = |data_dir: Option<&str>, config: Option<&str>| {
                let config = config.map(|name| layout.units.join(name));
                let target = layout.target(Selection { data_dir: data_dir.map(PathBuf::from), config }).unwrap();
                (target.data_dir.display().to_string(), target.installed)
            };
            assert_eq!(target(None, None), ("/default".into(), true));
            assert_eq!(target(Some("/second"), None), ("/second".into(), false));
            write("other.yaml", "data-dir: /other\n");
            assert_eq!(target(None, Some("other.yaml")), ("/other".into(), false));
            assert_eq!(target(Some("/second"), Some("other.yaml")), ("/second".into(), false));
            write("config.yaml", "data-dir: /configured\n");
            assert_eq!(target(None, None), ("/configured".into(), true));
            assert_eq!(target(Some("/default"), None), ("/default".into(), false));
            write("coracle.service", "ExecStart=/usr/local/bin/coracle server '--disable=x' \n");
            write("coracle.service.env", "CORACLE_DATA_DIR=\"/by \\$env\"\n");
            assert_eq!(target(None, None), ("/by $env".into(), true));
            assert_eq!(target(Some("/by $env"), None), ("/by $env".into(), true));
            write("coracle.service", "ExecStart=/usr/local/bin/coracle server '-d' '/it'\\''s 5%%' \n");
            assert_eq!(target(None, None), ("/it's 5%".into(), true));
            write("coracle-two.service", "ExecStart=/usr/local/bin/coracle server \n");
            assert_eq!(layout.target(Selection::default()).unwrap().others, [Path::new("/it's 5%")]);
            assert_eq!(target(Some("/configured"), None), ("/configured".into(), false));
            write("config.yaml", "data-dir: [");
            assert!(layout.target(Selection::default()).is_err());
        });
    }
}
