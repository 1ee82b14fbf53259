//! The images that nodes list and containers run. Their names are long and only compared, so numbers stand for them.

use serde::Deserialize;

use super::{List, digest, nullable};

/// The length at which a kubelet cuts the list of its images by default.
const LISTED_BY_KUBELET: usize = 50;
/// Names that are kept of one node. A kubelet lists five for each image.
const NAMES_MAX: usize = 500;
/// Hexadecimal digits that are kept of a digest, as many as runtimes show.
const DIGITS: usize = 12;

/// A container's `imageID`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(from = "String")]
pub(crate) enum ImageId {
    #[default]
    Unknown,
    /// The start of the digest of a manifest or an index.
    Manifest(u64),
    /// The start of the digest of the configuration, which is all that an image from a Docker archive has.
    Config(u64),
}

/// Stands for `name:tag`, or for a digest under any name. A collision only changes the wording of a finding or hides one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct NameKey(u32);

/// A node's `status.images`, in eight bytes for each name.
#[derive(Default, PartialEq, Deserialize)]
#[serde(from = "Option<Vec<ListedImage>>")]
pub(crate) struct NodeImages {
    pub names: List<ListedName>,
    /// The node may have further images.
    pub may_be_cut: bool,
}

/// One name of an image on a node.
#[derive(Clone, Copy, PartialEq, Hash)]
pub(crate) struct ListedName {
    pub key: NameKey,
    /// The position of the image in the node's list.
    image: u32,
}

#[derive(Deserialize)]
struct ListedImage {
    #[serde(default, deserialize_with = "nullable")]
    names: Vec<String>,
}

impl From<String> for ImageId {
    fn from(text: String) -> ImageId {
        ImageId::parse(&text)
    }
}

impl ImageId {
    fn parse(text: &str) -> ImageId {
        let Some((before, digits)) = text.rsplit_once("sha256:") else { return ImageId::Unknown };
        match digits.get(..DIGITS).and_then(|start| u64::from_str_radix(start, 16).ok()) {
            Some(start) if before.ends_with('@') => ImageId::Manifest(start),
            Some(start) => ImageId::Config(start),
            None => ImageId::Unknown,
        }
    }
}

impl std::fmt::Display for ImageId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ImageId::Manifest(start) | ImageId::Config(start) => write!(out, "sha256:{start:0DIGITS$x}"),
            ImageId::Unknown => out.write_str("unknown"),
        }
    }
}

impl NameKey {
    /// `name` is complete, as nodes list it.
    pub(crate) fn of(name: &str) -> NameKey {
        match ImageId::parse(name) {
            id @ ImageId::Manifest(_) => NameKey::of_id(id),
            _ => NameKey::folded(digest(&name)),
        }
    }

    fn of_id(id: ImageId) -> NameKey {
        NameKey::folded(digest(&id))
    }

    fn folded(hash: u64) -> NameKey {
        NameKey(u32::try_from(hash >> 32).unwrap_or_default())
    }
}

impl From<Option<Vec<ListedImage>>> for NodeImages {
    fn from(images: Option<Vec<ListedImage>>) -> NodeImages {
        let images = images.unwrap_or_default();
        let names = images.iter().zip(0..).flat_map(|(listed, image)| {
            listed.names.iter().map(move |name| ListedName { key: NameKey::of(name), image })
        });
        NodeImages { names: names.take(NAMES_MAX).collect(), may_be_cut: images.len() >= LISTED_BY_KUBELET }
    }
}

impl NodeImages {
    pub(crate) fn has(&self, key: NameKey) -> bool {
        self.position(key).is_some()
    }

    /// Whether the node knows both digests as those of one image, which several indexes can contain.
    pub(crate) fn are_one_image(&self, one: ImageId, other: ImageId) -> bool {
        self.position(NameKey::of_id(one)).is_some_and(|image| self.position(NameKey::of_id(other)) == Some(image))
    }

    fn position(&self, key: NameKey) -> Option<u32> {
        self.names.iter().find(|name| name.key == key).map(|name| name.image)
    }
}
