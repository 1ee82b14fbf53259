//! What the argument of `coracle images push` means: standard input, a file, a directory, or the name of a local image.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use coracle_image_format::archive::Archive;
use coracle_image_format::{ImageError, Reference};
use nix::unistd::{AccessFlags, access};

use crate::engine::{self, Attempts, Failure, SudoUser};
use crate::files::Files;
use crate::name::DEFAULT_TAG;

/// Unlike `/tmp`, it is on a disk on all common systems.
const SCRATCH: &str = "/var/tmp";
/// The shortest image ID that the programs print.
const SHORT_ID: usize = 12;

/// Why there is nothing to push.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("standard input is a terminal; pipe an archive into it, as in `docker save app | coracle images push -`")]
    Terminal,
    #[error("open {path:?}")]
    Open { path: PathBuf, source: io::Error },
    #[error("there is no file {0:?}, and that is not a valid image name either")]
    NoFile(PathBuf),
    #[error("there is no file {name:?}, and no local image of that name was found:{attempts}")]
    NoImage { name: String, attempts: Attempts },
    #[error("the directory {0:?} is not an OCI layout, since it has no file oci-layout; build an image from it first")]
    NoLayout(PathBuf),
    #[error("the directory {name:?} is not an OCI layout, and no local image of that name was found:{attempts}")]
    NoLayoutOrImage { name: String, attempts: Attempts },
    #[error("cannot export {image} with {message}")]
    Export { image: String, message: String },
    #[error("{0}; if you mean the local image and not this file, name it {1}")]
    Shadowed(ImageError, String),
    #[error("{0}; the archive is unpacked in {1:?}, so make room there or set TMPDIR to another directory")]
    NoRoom(ImageError, PathBuf),
    #[error(transparent)]
    Archive(ImageError),
}

/// The images to push.
pub struct Source {
    pub files: Files,
    /// Where they come from, for messages.
    pub origin: String,
    /// The name of a local image. It replaces the names in the archive.
    pub name: Option<String>,
}

impl Source {
    /// A file comes before a local image of the same name.
    ///
    /// # Errors
    /// Neither exists, or the archive cannot be read.
    pub fn open(argument: &Path, sudo: Option<&SudoUser>) -> Result<Source, SourceError> {
        let unreadable = |source| SourceError::Open { path: argument.to_owned(), source };
        if argument == Path::new("-") {
            if io::stdin().is_terminal() {
                return Err(SourceError::Terminal);
            }
            let input = io::stdin().as_fd().try_clone_to_owned().map_err(unreadable)?;
            return Source::of_archive(input.into(), "standard input".to_owned());
        }
        let origin = argument.display().to_string();
        match argument.metadata() {
            Ok(found) if found.is_dir() => Source::of_directory(argument, sudo),
            Ok(_) => Source::of_file(File::open(argument).map_err(unreadable)?, origin),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Source::of_engine(argument, sudo)
            }
            // The working directory may be closed to this user.
            Err(error) => Source::of_engine(argument, sudo).map_err(|_| unreadable(error)),
        }
    }

    /// The directory of a program's sources often has the name of its image.
    fn of_directory(path: &Path, sudo: Option<&SudoUser>) -> Result<Source, SourceError> {
        let files = Files::of_directory(path);
        // The sources of a web application may have a manifest.json too, but that is not a list.
        let is_docker = files.document("manifest.json").is_ok_and(|json| json.trim_ascii_start().starts_with(b"["));
        if is_docker || files.contains("oci-layout") {
            return Ok(Source { files, origin: path.display().to_string(), name: None });
        }
        Source::of_engine(path, sudo).map_err(|error| match error {
            SourceError::NoFile(path) => SourceError::NoLayout(path),
            SourceError::NoImage { name, attempts } => SourceError::NoLayoutOrImage { name, attempts },
            other => other,
        })
    }

    /// A compiled program often has the name of its image.
    fn of_file(file: File, path: String) -> Result<Source, SourceError> {
        let image = local_name(&path).filter(|_| !path.contains(['.', ':', '/']));
        Source::of_archive(file, path).map_err(|error| match (error, image) {
            (SourceError::Archive(error), Some(image)) => SourceError::Shadowed(error, image),
            (error, _) => error,
        })
    }

    fn of_archive(file: File, origin: String) -> Result<Source, SourceError> {
        let scratch = scratch();
        let archive = Archive::of_file(file, Path::new(&origin), &scratch).map_err(|error| match &error {
            ImageError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                SourceError::NoRoom(error, scratch)
            }
            _ => SourceError::Archive(error),
        })?;
        Ok(Source { files: Files::of_archive(archive), origin, name: None })
    }

    fn of_engine(argument: &Path, sudo: Option<&SudoUser>) -> Result<Source, SourceError> {
        let text = argument.to_str().unwrap_or_default();
        let image = local_name(text).ok_or_else(|| SourceError::NoFile(argument.to_owned()))?;
        let exported = engine::export(&image, sudo, &scratch());
        let (file, program) = exported.map_err(|failure| match failure {
            Failure::NotFound(attempts) => SourceError::NoImage { name: text.to_owned(), attempts },
            Failure::Export(message) => SourceError::Export { image: image.clone(), message },
        })?;
        let source = Source::of_archive(file, format!("{image} from {program}"))?;
        Ok(Source { name: if is_image_id(text) { None } else { Some(image) }, ..source })
    }
}

/// What the programs are asked for. A name gets its default tag, since `docker save` would otherwise write all tags.
fn local_name(text: &str) -> Option<String> {
    if is_image_id(text) {
        return Some(text.to_owned());
    }
    Reference::parse(text).ok()?;
    let last = text.rsplit('/').next()?;
    Some(if last.contains(':') { text.to_owned() } else { format!("{text}:{DEFAULT_TAG}") })
}

fn is_image_id(text: &str) -> bool {
    let digits = text.strip_prefix("sha256:").unwrap_or(text);
    (SHORT_ID..=64).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Where an archive is kept that comes through a pipe or is compressed.
fn scratch() -> PathBuf {
    match std::env::var_os("TMPDIR").filter(|value| !value.is_empty()) {
        Some(chosen) => chosen.into(),
        None if access(SCRATCH, AccessFlags::W_OK).is_ok() => SCRATCH.into(),
        None => "/tmp".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_image_names_reach_the_programs() {
        assert_eq!(local_name("app").unwrap(), "app:latest");
        assert_eq!(local_name("localhost:5000/app").unwrap(), "localhost:5000/app:latest");
        assert_eq!(local_name("app:1").unwrap(), "app:1");
        assert_eq!(local_name("0123456789ab").unwrap(), "0123456789ab");
        for text in ["", "--help", "./app.tar", "/tmp/app.tar", "App.tar", "a b"] {
            assert_eq!(local_name(text), None, "{text}");
        }
    }
}
