//! What the server's configuration decides.

use coracle_apimachinery::release::stamp;

/// restic's own image. It exists for all our architectures. `.ci/release` reads this constant.
const IMAGE: &str = "docker.io/restic/restic:0.18.1";

/// The settings of the server that leads apply.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub destination: Destination,
    /// A cron schedule in the server's time zone, for the claims without their own.
    pub schedule: Option<String>,
    pub retention: Retention,
    /// None for that of the release.
    pub image: Option<String>,
    /// The memory limit of a Job, in bytes.
    pub memory: u64,
}

/// `volume-backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Destination {
    #[default]
    Unset,
    /// Backups have been ended on purpose.
    Off,
    /// Beside the snapshots.
    S3,
    /// An absolute path, the same on every node.
    Folder(String),
}

/// How many backups of a claim stay: the newest ones, and the last of so many days, weeks and months that have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    pub last: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
}

impl Settings {
    pub fn is_enabled(&self) -> bool {
        matches!(self.destination, Destination::S3 | Destination::Folder(_))
    }

    /// The image of restic.
    pub fn image(&self) -> String {
        match (&self.image, &stamp().restic_digest) {
            (Some(image), _) => image.clone(),
            (None, Some(digest)) => format!("{IMAGE}@{digest}"),
            (None, None) => IMAGE.to_owned(),
        }
    }
}
