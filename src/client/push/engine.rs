//! Images of the local Docker, Podman or Buildah, which these programs write as archives.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::unix::fs::{DirBuilderExt, chown, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use coracle_image_format::archive::nameless_file;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};

const PROGRAMS: [Program; 3] = [Program::Docker, Program::Podman, Program::Buildah];
/// Variables that would lead another user's program to root's directories.
const PERSONAL_VARIABLES: [&str; 7] =
    ["HOME", "USER", "LOGNAME", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME"];

/// The user who ran sudo, whose rootless storage may hold the image.
#[derive(Clone, Debug)]
pub struct SudoUser {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub home: Option<PathBuf>,
}

/// What each program said about an image that none has.
#[derive(Debug, Default)]
pub struct Attempts(Vec<String>);

/// Why there is no archive.
pub(crate) enum Failure {
    NotFound(Attempts),
    /// A program has the image, but failed with this message.
    Export(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Docker,
    Podman,
    Buildah,
}

/// A program, and the user as whom it runs if that is not this process's.
struct Engine<'a> {
    program: Program,
    user: Option<&'a SudoUser>,
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error("not installed")]
    NotInstalled,
    #[error("{0}")]
    Failed(String),
    #[error("cannot be started: {0}")]
    Start(io::Error),
    #[error("cannot use a temporary file; set TMPDIR to another directory: {0}")]
    Scratch(#[from] io::Error),
}

/// The archive from the first program that has the image, and the name of that program.
/// Under sudo the user's own storage comes first, because people usually build without sudo.
pub(crate) fn export(image: &str, sudo: Option<&SudoUser>, scratch: &Path) -> Result<(File, String), Failure> {
    let mut attempts = Attempts::default();
    for user in sudo.map(Some).into_iter().chain([None]) {
        for program in PROGRAMS {
            let engine = Engine { program, user };
            match engine.export(image, scratch) {
                Ok(file) => return Ok((file, engine.to_string())),
                Err(ExportError::NotInstalled) if user.is_some() => {}
                // The next program may have an outdated image of the same name.
                Err(error) if engine.has(image) => return Err(Failure::Export(format!("{engine}: {error}"))),
                Err(error) => attempts.0.push(format!("{engine}: {error}")),
            }
        }
    }
    Err(Failure::NotFound(attempts))
}

impl Program {
    fn name(self) -> &'static str {
        match self {
            Program::Docker => "docker",
            Program::Podman => "podman",
            Program::Buildah => "buildah",
        }
    }
}

impl Engine<'_> {
    /// Docker archives are requested because their layers need not be compressed first.
    fn export(&self, image: &str, scratch: &Path) -> Result<File, ExportError> {
        if self.program != Program::Docker && self.run(&["manifest", "exists", image], Stdio::null()).is_ok() {
            return self.export_list(image, scratch);
        }
        let mut file = nameless_file(scratch)?;
        if let Some(user) = self.user {
            // The program opens the file again through /dev/stdout.
            fchown(&file, Some(user.uid), Some(user.gid))?;
        }
        let arguments: &[&str] = match self.program {
            Program::Docker => &["save", image],
            Program::Podman => &["save", "--quiet", image],
            Program::Buildah => &["push", "--quiet", image, "docker-archive:/dev/stdout"],
        };
        self.run(arguments, file.try_clone()?.into())?;
        file.rewind()?;
        Ok(file)
    }

    fn has(&self, image: &str) -> bool {
        let arguments: &[&str] = match self.program {
            Program::Docker | Program::Podman => &["image", "inspect", image],
            Program::Buildah => &["inspect", "--type", "image", image],
        };
        self.run(arguments, Stdio::null()).is_ok()
    }

    /// Only an OCI archive can hold a list of several platforms, and the programs write one only to a real path.
    fn export_list(&self, image: &str, scratch: &Path) -> Result<File, ExportError> {
        let directory = std::path::absolute(scratch)?.join(format!("coracle-push-{:016x}", rand::random::<u64>()));
        // Ctrl-C still ends the program, but this process ends only after it has removed the directory.
        let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
        let mask = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK).map_err(io::Error::from)?;
        let written = self.write_list(image, &directory);
        let _ = fs::remove_dir_all(&directory);
        mask.thread_set_mask().map_err(io::Error::from)?;
        written
    }

    fn write_list(&self, image: &str, directory: &Path) -> Result<File, ExportError> {
        fs::DirBuilder::new().mode(0o700).create(directory)?;
        let path = directory.join("image.tar");
        // The file is opened before the directory changes its owner, so the user cannot substitute another.
        let file = File::create_new(&path)?;
        if let Some(user) = self.user {
            fchown(&file, Some(user.uid), Some(user.gid))?;
            chown(directory, Some(user.uid), Some(user.gid))?;
        }
        let target = format!("oci-archive:{}", path.display());
        self.run(&["manifest", "push", "--quiet", "--all", image, &target], Stdio::null())?;
        Ok(file)
    }

    fn run(&self, arguments: &[&str], stdout: Stdio) -> Result<(), ExportError> {
        let output = self.command().args(arguments).stdin(Stdio::null()).stdout(stdout).output();
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ExportError::NotInstalled,
            _ => ExportError::Start(error),
        })?;
        if output.status.success() {
            return Ok(());
        }
        let messages = String::from_utf8_lossy(&output.stderr);
        let last = messages.lines().map(str::trim).rfind(|line| !line.is_empty());
        Err(ExportError::Failed(last.map_or_else(|| format!("failed with {}", output.status), str::to_owned)))
    }

    fn command(&self) -> Command {
        let mut command = coracle_common::child::command(self.program.name());
        let Some(user) = self.user else { return command };
        for variable in PERSONAL_VARIABLES {
            command.env_remove(variable);
        }
        command.uid(user.uid).gid(user.gid).current_dir("/");
        command.env("USER", &user.name).envs(user.home.iter().map(|home| ("HOME", home)));
        let runtime = PathBuf::from(format!("/run/user/{}", user.uid));
        if runtime.is_dir() {
            command.env("XDG_RUNTIME_DIR", runtime);
        }
        command
    }
}

impl fmt::Display for Engine<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.user {
            Some(user) => write!(out, "{} (as {})", self.program.name(), user.name),
            None => out.write_str(self.program.name()),
        }
    }
}

impl fmt::Display for Attempts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|attempt| write!(out, "\n  {attempt}"))
    }
}
