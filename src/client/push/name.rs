//! The names of pushed images, from what users type and from what archives state.

use std::fmt;

use coracle_apimachinery::names;
use coracle_common::cluster_images::{BASE, DOMAIN, is_in_domain, split_name};
use coracle_image_format::Reference;
use coracle_image_format::reference::{is_component, is_digest, is_tag};

/// The longest image name without its tag, in bytes.
const NAME_MAX: usize = 255;
pub(crate) const DEFAULT_TAG: &str = "latest";

/// Why a text names no image of the cluster.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum NameError {
    #[error("namespace {0:?}: expected at most 63 lower-case letters, digits and hyphens")]
    Namespace(String),
    #[error(
        "image {0:?}: expected REPOSITORY[:TAG] such as web:1 or team/web, with lower-case letters, digits and \
         single separators (. _ - /) in the repository"
    )]
    Malformed(String),
    #[error("image {0:?}: expected {DOMAIN}/NAMESPACE/REPOSITORY[:TAG]")]
    Incomplete(String),
    #[error("image {0:?}: its name in the cluster would exceed {NAME_MAX} characters")]
    TooLong(String),
    #[error(
        "the archive names the image {image}; confirm that with -n {namespace}, or choose another namespace with -n"
    )]
    OtherNamespace { image: String, namespace: String },
    #[error("-n {flag} contradicts the namespace of {image:?}; give only one of them")]
    Contradiction { flag: String, image: String },
}

/// The namespace of the names that state none.
#[derive(Clone, Debug)]
pub struct Namespace {
    name: String,
    /// Whether it comes from `-n`, and not from the context.
    is_explicit: bool,
}

/// An image in the cluster. It has a tag or a digest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub namespace: String,
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<String>,
}

impl Namespace {
    /// The namespace of the flag, else that of the context, else `default`.
    ///
    /// # Errors
    /// It is not a valid name.
    pub fn choose(flag: Option<&str>, of_context: &str) -> Result<Namespace, NameError> {
        let name = flag.unwrap_or(if of_context.is_empty() { "default" } else { of_context });
        Ok(Namespace { name: checked_namespace(name)?, is_explicit: flag.is_some() })
    }

    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Reads `REPOSITORY[:TAG][@DIGEST]`, or a full name in the cluster's domain.
    ///
    /// # Errors
    /// The text is malformed, or states another namespace than `-n`.
    pub fn parse(&self, text: &str) -> Result<Name, NameError> {
        if !is_in_domain(text) {
            return Name::new(&self.name, text, text);
        }
        let (namespace, rest) = split_name(text).ok_or_else(|| NameError::Incomplete(text.to_owned()))?;
        if self.is_explicit && namespace != self.name {
            return Err(NameError::Contradiction { flag: self.name.clone(), image: text.to_owned() });
        }
        Name::new(namespace, rest, text)
    }

    /// Refuses a name from inside an archive that lies in another namespace: only the user chooses where an image goes.
    pub(crate) fn require_own(&self, name: Name) -> Result<Name, NameError> {
        if name.namespace == self.name {
            return Ok(name);
        }
        Err(NameError::OtherNamespace { image: name.to_string(), namespace: name.namespace })
    }

    /// The name in the cluster of an image that has this name elsewhere. The registry and `library/` are dropped.
    ///
    /// # Errors
    /// The text is not an image name.
    pub fn adopt(&self, source: &str) -> Result<Name, NameError> {
        if let Some((namespace, rest)) = split_name(source) {
            return Name::new(if self.is_explicit { &self.name } else { namespace }, rest, source);
        }
        let reference = Reference::parse(source).map_err(|_| NameError::Malformed(source.to_owned()))?;
        let full = reference.tagged().or_else(|| reference.digested()).unwrap_or_default();
        let (_registry, path) = full.split_once('/').unwrap_or_default();
        Name::new(&self.name, path.strip_prefix("library/").unwrap_or(path), source)
    }
}

impl Name {
    /// `shown` is the text that an error quotes.
    fn new(namespace: &str, text: &str, shown: &str) -> Result<Name, NameError> {
        let (rest, digest) = split_off(text, '@');
        let (repository, tag) = split_off(rest, ':');
        if !is_repository(repository) || !tag.is_none_or(is_tag) || !digest.is_none_or(is_digest) {
            return Err(NameError::Malformed(shown.to_owned()));
        }
        if format!("{DOMAIN}/{namespace}/{repository}").len() > NAME_MAX {
            return Err(NameError::TooLong(shown.to_owned()));
        }
        let tag = if digest.is_none() { tag.or(Some(DEFAULT_TAG)) } else { tag };
        Ok(Name {
            namespace: checked_namespace(namespace)?,
            repository: repository.to_owned(),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }

    /// The digest if there is one, since it then decides which image is meant, and otherwise the tag.
    pub(crate) fn reference(&self) -> &str {
        self.digest.as_deref().or(self.tag.as_deref()).unwrap_or(DEFAULT_TAG)
    }

    /// The API path of something in its repository, such as `blobs/DIGEST`.
    pub(crate) fn path(&self, rest: fmt::Arguments<'_>) -> String {
        format!("{BASE}/{}/{}/{rest}", self.namespace, self.repository)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{DOMAIN}/{}/{}", self.namespace, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(out, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(out, "@{digest}")?;
        }
        Ok(())
    }
}

pub(crate) fn is_repository(text: &str) -> bool {
    text.split('/').all(is_component)
}

fn split_off(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(head, tail)| (head, Some(tail)))
}

fn checked_namespace(name: &str) -> Result<String, NameError> {
    if names::dns1123_label(name).is_empty() { Ok(name.to_owned()) } else { Err(NameError::Namespace(name.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn short(name: Result<Name, NameError>) -> String {
        name.unwrap().to_string().replace("cluster.coracle.local/", "")
    }

    #[test]
    fn a_source_name_loses_its_registry_and_library() {
        let shop = Namespace::choose(None, "shop").unwrap();
        let digest = format!("sha256:{}", "a".repeat(64));
        for (source, expected) in [
            ("app", "shop/app:latest"),
            ("localhost/app:1", "shop/app:1"),
            ("localhost:5000/team/app:1", "shop/team/app:1"),
            ("docker.io/library/busybox:1.37", "shop/busybox:1.37"),
            ("team/library/app", "shop/team/library/app:latest"),
            ("cluster.coracle.local/other/app:2", "other/app:2"),
            (&format!("ghcr.io/app@{digest}"), &format!("shop/app@{digest}")),
        ] {
            assert_eq!(short(shop.adopt(source)), expected);
        }
    }

    #[test]
    fn the_flag_moves_a_source_name_but_must_agree_with_a_typed_one() {
        let shop = Namespace::choose(Some("shop"), "").unwrap();
        assert_eq!(short(shop.adopt("cluster.coracle.local/other/app")), "shop/app:latest");
        assert!(matches!(shop.parse("cluster.coracle.local/other/app"), Err(NameError::Contradiction { .. })));
        assert_eq!(short(shop.parse("my.team/app:1")), "shop/my.team/app:1");
    }

    #[test]
    fn a_name_cannot_lead_to_another_path() {
        let default = Namespace::choose(None, "").unwrap();
        for text in ["", "App", "../x", "a//b", "a:", "a:b/c", "a?b", "a@sha256:1", "cluster.coracle.local/../a"] {
            assert!(default.parse(text).is_err(), "{text}");
        }
        assert!(matches!(default.parse(&"a".repeat(240)), Err(NameError::TooLong(_))));
        assert!(matches!(default.parse("cluster.coracle.local/app"), Err(NameError::Incomplete(_))));
        assert!(Namespace::choose(Some("a/b"), "").is_err());
    }
}
