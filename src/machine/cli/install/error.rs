//! Why an installation stops.

use std::path::PathBuf;

use coracle_migrate::switch::files::FileError;
use coracle_migrate::switch::service::ServiceError;

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("watch for signals")]
    Signals(#[source] std::io::Error),

    #[error("root privileges are required: run this command with sudo")]
    NotRoot,
    #[error("{name} is '{value}', expected {expected}")]
    Variable { name: String, value: String, expected: &'static str },
    #[error("{0} applies only to the downloads of install.sh: unset it")]
    OnlyForDownloads(&'static str),
    #[error("unknown command {0}: expected server or agent")]
    UnknownCommand(String),
    #[error("{0} requires a value")]
    MissingValue(String),
    #[error("{0} holds a line break; the value must be a single line")]
    LineBreak(String),
    #[error("{0} has a quote that is not closed")]
    UnclosedQuote(String),
    #[error("both a token and --token-file are set: use only one")]
    TwoTokens,
    #[error("--unset {0}: an argument or a variable of this run also sets it")]
    SetAndUnset(String),
    #[error("--quickstart works only for a server, not for an agent")]
    QuickstartOfAgent,

    #[error("/usr/bin/coracle belongs to this container's image: start a container from a newer image")]
    Image,
    #[error(
        "/usr/bin/coracle belongs to the {0} package coracle: upgrade it with the package manager and put settings in \
         /etc/coracle/config.yaml, or remove the package first"
    )]
    Package(String),
    #[error(
        "there is no binary at {}, but INSTALL_CORACLE_SKIP_DOWNLOAD or INSTALL_CORACLE_BIN_DIR_READ_ONLY is set",
        .0.display()
    )]
    NoBinary(PathBuf),
    #[error("the binary has {property} {found}, but {variable} is {wanted}")]
    OtherBinary { property: &'static str, found: String, variable: &'static str, wanted: String },
    #[error(
        "{} has version {installed}, which is newer than {offered}: set INSTALL_CORACLE_SKIP_DOWNLOAD=true to keep it, \
         or INSTALL_CORACLE_VERSION={offered} to go back",
        path.display()
    )]
    Downgrade { path: PathBuf, installed: String, offered: String },
    #[error("{} cannot be written: choose another directory with INSTALL_CORACLE_BIN_DIR", .0.display())]
    ReadOnly(PathBuf),

    #[error(
        "the service {0} is already installed: to upgrade it, leave out the command and CORACLE_URL; to change the \
         machine's role, run 'coracle uninstall' first"
    )]
    OtherRole(&'static str),
    #[error(
        "the installed instance still runs in {data_dir}: to change the data directory, first stop it with `{prefix} \
         uninstall --keep-data --data-dir {data_dir}`"
    )]
    OtherDataDir { data_dir: String, prefix: String },
    #[error(
        "the instance that was installed in {missing} is missing, and {selected} holds other data: if a disk is not \
         mounted, mount it and repeat the command; to use that other data, add --data-dir {selected}"
    )]
    MissingInstance { missing: String, selected: String },
    #[error(
        "the instance that was installed in {data_dir} is missing: if its disk is not mounted, mount it and repeat the \
         command; to start without its data, first run `mkdir -p {folder}`"
    )]
    MissingData { data_dir: String, folder: String },
    #[error("/etc/fstab names a disk for the data directory at {}, but it is not mounted: mount it first", .0.display())]
    NotMounted(PathBuf),
    #[error(
        "an installed instance runs in {data_dir}: to change it, set INSTALL_CORACLE_BIN_DIR={directory}; to install a \
         second one, add --data-dir"
    )]
    OtherBinDir { data_dir: String, directory: String },
    #[error(transparent)]
    Network(coracle_network::NetworkError),
    #[error(
        "the service's command {problem}, so its settings cannot be kept: edit {}, or give 'server' or 'agent', \
         --reset-settings and all flags",
        file.display()
    )]
    SavedCommand { problem: &'static str, file: PathBuf },

    #[error("the settings are invalid (see the errors above)")]
    InvalidSettings,
    #[error("the data directory is '{}': a service requires an absolute path", .0.display())]
    RelativeDataDir(PathBuf),
    #[error(
        "{variable} is set but neither CORACLE_TOKEN nor CORACLE_TOKEN_FILE is: the token is in {}/server/token on \
         any server",
        data_dir.display()
    )]
    NoToken { variable: String, data_dir: PathBuf },
    #[error("an agent needs a server to join: set CORACLE_URL=https://SERVER:6443 and CORACLE_TOKEN")]
    NoServer,
    #[error("this machine cannot run a node (see the errors above)")]
    UnfitMachine,
    #[error("{program} could not install {packages}: {errors}")]
    Packages { program: &'static str, packages: &'static str, errors: String },
    #[error("this machine cannot hold replicated volumes: {}", .0.join("; "))]
    NoReplication(Vec<String>),

    #[error(
        "k3s is installed here ({}): INSTALL_CORACLE_AS_K3S needs a machine without it, and 'coracle migrate' moves \
         its cluster",
        .0.display()
    )]
    K3sInstalled(PathBuf),
    #[error("{} exists: INSTALL_CORACLE_AS_K3S needs a new installation", .0.display())]
    NotNew(PathBuf),
    #[error(
        "k3s runs on this machine, so Coracle was not started. To move its cluster to Coracle, run on one of its \
         servers:\n  sudo {0} migrate --check\n  sudo {0} migrate"
    )]
    K3sRuns(String),

    #[error("the {role} with pid {pid} did not stop")]
    NotStopped { role: &'static str, pid: i32 },
    #[error("OpenRC could not start {0}")]
    NotStarted(String),
    #[error("the {0} exited (see the end of its log above)")]
    Exited(&'static str),
    #[error("the node is not Ready (see above); the {0} is still running and keeps retrying")]
    Blocked(&'static str),
    #[error("gave up waiting for {what} after {seconds} s")]
    TimedOut { what: &'static str, seconds: u64 },
}
