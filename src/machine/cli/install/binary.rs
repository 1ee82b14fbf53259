//! Which binary is installed, and where.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_common::child;
use coracle_common::upgrade::release::is_older;
use coracle_image_format::Hasher;
use coracle_migrate::switch::files::{self, FileError, failed};
use serde::Deserialize;

use super::error::InstallError;
use super::options::Options;
use crate::cli::client::print_line;
use crate::cli::uninstall::{BINARY, OTHER_BINARY, PACKAGE_MARKER};

/// The name under which install.sh puts a verified binary beside its place.
const DOWNLOAD: &str = "coracle.download";

pub struct Binary {
    /// Where the service finds it.
    pub path: PathBuf,
    /// Where it is until it has been placed.
    pub source: PathBuf,
    /// The installed binary is the right one already.
    pub is_current: bool,
}

impl Binary {
    /// Writes nothing but the binary's directory.
    pub fn choose(options: &Options) -> Result<Binary, InstallError> {
        refuse_package(options)?;
        let uses_installed = options.is_on("INSTALL_CORACLE_SKIP_DOWNLOAD") || !options.may_write_beside_binary();
        let path = options.path("INSTALL_CORACLE_BIN_DIR").map(|directory| directory.join("coracle"));
        let path = path.unwrap_or_else(|| default_path(uses_installed));
        if uses_installed && !path.is_file() {
            return Err(InstallError::NoBinary(path));
        }
        let own = || std::env::current_exe().map_err(failed("find", "this binary".as_ref()));
        let source = if uses_installed { path.clone() } else { own()? };
        let binary = Binary { is_current: is_same(&source, &path)?, path, source };
        binary.check(options)?;
        if !binary.is_current && !is_writable(binary.directory()) {
            return Err(InstallError::ReadOnly(binary.directory().to_owned()));
        }
        Ok(binary)
    }

    pub fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn check(&self, options: &Options) -> Result<(), InstallError> {
        for name in ["INSTALL_CORACLE_URL", "INSTALL_CORACLE_PUBLIC_KEY"] {
            if options.text(name).is_some() {
                return Err(InstallError::OnlyForDownloads(name));
            }
        }
        let require = |property, found: String, variable, wanted: &str| {
            if found.eq_ignore_ascii_case(wanted) {
                return Ok(());
            }
            Err(InstallError::OtherBinary { property, found, variable, wanted: wanted.to_owned() })
        };
        if let Some(wanted) = options.text("INSTALL_CORACLE_SHA256") {
            require("the SHA-256", sha256(&self.source)?, "INSTALL_CORACLE_SHA256", wanted)?;
        }
        let offered = version_of(&self.source);
        if let Some(wanted) = options.text("INSTALL_CORACLE_VERSION") {
            return require("version", offered, "INSTALL_CORACLE_VERSION", wanted.trim_start_matches('v'));
        }
        // After `coracle upgrade`, repeating the command of the installation must not bring the old binary back.
        let installed = version_of(&self.path);
        if is_older(&offered, &installed) {
            return Err(InstallError::Downgrade { path: self.path.clone(), installed, offered });
        }
        Ok(())
    }

    pub fn place(&self) -> Result<(), InstallError> {
        if self.is_current {
            print_line(format_args!("{} is up to date", self.path.display()));
            return Ok(());
        }
        if self.source.ends_with(DOWNLOAD) {
            files::sync(&self.source)?;
            files::rename(&self.source, &self.path)?;
            print_line(format_args!("installed {}", self.path.display()));
        } else {
            copy_program(&self.source, &self.path)?;
        }
        Ok(())
    }
}

/// Replaces `to` by a rename, so that a running program is never half written.
pub fn copy_program(from: &Path, to: &Path) -> Result<(), FileError> {
    let staged = to.with_extension("new");
    let copy = || {
        to.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::copy(from, &staged)?;
        fs::set_permissions(&staged, PermissionsExt::from_mode(0o755))?;
        File::open(&staged)?.sync_all()
    };
    files::remove(&staged)?;
    copy().inspect_err(|_| drop(fs::remove_file(&staged))).map_err(failed("write", &staged))?;
    files::rename(&staged, to)?;
    print_line(format_args!("installed {}", to.display()));
    Ok(())
}

/// Whether `installed` exists, is executable and has the content of `offered`.
pub fn is_same(offered: &Path, installed: &Path) -> Result<bool, FileError> {
    let size = offered.metadata().map_err(failed("read", offered))?.len();
    if !installed.metadata().is_ok_and(|found| found.len() == size && found.permissions().mode() & 0o111 != 0) {
        return Ok(false);
    }
    Ok(offered.canonicalize().ok() == installed.canonicalize().ok() || sha256(offered)? == sha256(installed)?)
}

/// A second installation would hide the package's binary and services, and its updates would no longer take effect.
pub fn refuse_package(options: &Options) -> Result<(), InstallError> {
    let Ok(format) = fs::read_to_string(PACKAGE_MARKER) else { return Ok(()) };
    let is_elsewhere = |directory: PathBuf| directory.canonicalize().ok() != fs::canonicalize("/usr/bin").ok();
    if options.path("INSTALL_CORACLE_BIN_DIR").is_some_and(is_elsewhere) {
        return Ok(());
    }
    Err(if format.trim() == "image" { InstallError::Image } else { InstallError::Package(format.trim().to_owned()) })
}

fn default_path(uses_installed: bool) -> PathBuf {
    let (usual, other) = (Path::new(BINARY), Path::new(OTHER_BINARY));
    let takes_other =
        !usual.exists() && (other.exists() || (!uses_installed && !is_writable(&usual.with_file_name(""))));
    if takes_other { other } else { usual }.to_owned()
}

fn is_writable(directory: &Path) -> bool {
    fs::create_dir_all(directory).is_ok() && nix::unistd::access(directory, nix::unistd::AccessFlags::W_OK).is_ok()
}

fn sha256(path: &Path) -> Result<String, FileError> {
    let mut hasher = Hasher::new();
    File::open(path).and_then(|mut file| std::io::copy(&mut file, &mut hasher)).map_err(failed("read", path))?;
    Ok(hasher.hex())
}

/// A missing or damaged binary has the version `unknown`, which is neither older nor newer than any other.
fn version_of(binary: &Path) -> String {
    #[derive(Deserialize)]
    struct Printed {
        version: String,
    }
    let output = child::command(binary).args(["version", "-o", "json"]).output().ok();
    let printed = output.and_then(|output| serde_json::from_slice::<Printed>(&output.stdout).ok());
    printed.map_or_else(|| "unknown".to_owned(), |printed| printed.version)
}
