//! The error of all operations on images.

/// The result of an operation on images.
pub type ImageResult<T> = Result<T, ImageError>;

/// Why an image is not to be had. [`ImageError::reason`] is the container's waiting reason.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Not in the store, and `imagePullPolicy: Never` forbids fetching it.
    #[error("Container image {image:?} is not present with pull policy of Never")]
    NeverPull { image: String },
    /// Fetching it failed; the text says why.
    #[error("failed to pull image {image:?}: {why}")]
    Pull { image: String, why: String },
    /// The reference does not follow the grammar of image names.
    #[error("Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: {why}")]
    InvalidName { image: String, why: String },
    /// No such image.
    #[error("image {0:?} not found")]
    NotFound(String),
    /// An archive, manifest, configuration or layer is damaged or not what it claims to be.
    #[error("{what}: {why}")]
    Damaged { what: String, why: String },
    /// Reading or writing the store failed.
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
}

impl ImageError {
    /// The reason as upstream spells it in `state.waiting.reason`.
    pub fn reason(&self) -> &'static str {
        match self {
            ImageError::NeverPull { .. } => "ErrImageNeverPull",
            ImageError::InvalidName { .. } => "InvalidImageName",
            ImageError::Damaged { .. } | ImageError::Io { .. } => "ImageInspectError",
            ImageError::Pull { .. } | ImageError::NotFound(_) => "ErrImagePull",
        }
    }
}
