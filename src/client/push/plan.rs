//! Which images of an archive are pushed, and under which names. Nothing is sent before the whole plan is valid.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use coracle_image_format::archive::entry_name;
use coracle_image_format::catalog::{DockerImage, annotated_name};
use coracle_image_format::json;
use coracle_image_format::manifest::Descriptor;
use coracle_image_format::platform::Platform;
use coracle_image_format::reference::is_tag;

use crate::files::{FileError, Files};
use crate::manifest::{self, Document, Manifest, ManifestError, OCI_INDEX, Reader};
use crate::name::{Name, NameError, Namespace};
use crate::source::Source;

const INDEX: &str = "index.json";
const DOCKER_LIST: &str = "manifest.json";
/// It holds a whole name or only a tag.
const REF_NAME: &str = "org.opencontainers.image.ref.name";

/// Why an archive cannot be pushed.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("it contains neither index.json (OCI layout) nor manifest.json (docker save)")]
    NoLayout,
    #[error("it contains no image")]
    Empty,
    #[error("the image has no name; give it one with --name REPOSITORY[:TAG]")]
    Nameless,
    #[error("--name {0:?}: expected REPOSITORY[:TAG] without a digest")]
    NameWithDigest(String),
    #[error("several different images would be named {0}; push them one by one, each with its own --name")]
    Collision(Name),
}

/// The images to push.
#[derive(Debug)]
pub struct Plan {
    pub images: Vec<Image>,
    /// What is left out or changed.
    pub warnings: Vec<String>,
}

/// One name in the cluster, and what it will lead to.
#[derive(Debug)]
pub struct Image {
    pub name: Name,
    pub(crate) manifest: Arc<Manifest>,
    /// Signatures and attestations that are not part of its index.
    pub(crate) referrers: Vec<Arc<Manifest>>,
}

/// An image as the archive lists it.
#[derive(Clone)]
struct Entry {
    name: Option<String>,
    /// A tag that an OCI layout states without a repository.
    tag: Option<String>,
    manifest: Arc<Manifest>,
    /// Its place in `index.json`.
    position: usize,
}

struct Planner<'a> {
    files: &'a Files,
    /// The bytes of `index.json`, if the images come from there.
    index: Option<Bytes>,
    index_length: usize,
    referrers: Vec<Arc<Manifest>>,
    warnings: Vec<String>,
}

impl Plan {
    /// `chosen` is the value of `--name`.
    ///
    /// # Errors
    /// The archive is damaged, or an image would have no name or that of another.
    pub fn new(source: &Source, namespace: &Namespace, chosen: Option<&str>) -> Result<Plan, PlanError> {
        let files = &source.files;
        let mut planner = Planner { files, index: None, index_length: 0, referrers: Vec::new(), warnings: Vec::new() };
        let mut entries = planner.entries()?;
        if let Some(name) = &source.name {
            entries.iter_mut().for_each(|entry| entry.name = Some(name.clone()));
        }
        let named = match chosen {
            Some(text) => rename(entries, namespace, text)?,
            None => planner.adopt(entries, namespace)?,
        };
        let is_typed = chosen.is_some() || source.name.is_some();
        let mut images = Vec::new();
        for (name, entries) in group(named) {
            let name = if is_typed { name } else { namespace.require_own(name)? };
            images.push(planner.image(name, entries)?);
        }
        Ok(Plan { images, warnings: planner.warnings })
    }
}

impl Image {
    /// Every manifest that belongs to it, each after those that it refers to.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.referrers.iter().chain([&self.manifest]).flat_map(|root| root.tree())
    }

    pub(crate) fn platforms(&self) -> Vec<&Platform> {
        self.manifest.tree().into_iter().filter_map(|manifest| manifest.platform.as_ref()).collect()
    }

    /// The digests by which a runtime may report this image.
    pub(crate) fn digests(&self) -> Vec<String> {
        let tree = self.manifest.tree();
        let configs = tree.iter().filter_map(|manifest| manifest.blobs.first()).map(|config| &config.digest);
        tree.iter().map(|manifest| &manifest.digest).chain(configs).cloned().collect()
    }
}

impl Planner<'_> {
    fn entries(&mut self) -> Result<Vec<Entry>, PlanError> {
        let has_docker = self.files.contains(DOCKER_LIST);
        let has_oci = self.files.contains(INDEX) && (self.files.contains("oci-layout") || !has_docker);
        if !has_oci && !has_docker {
            return Err(PlanError::NoLayout);
        }
        let mut docker: Vec<DockerImage> = Vec::new();
        if has_docker {
            docker = json::parse(&self.files.document(DOCKER_LIST)?).map_err(ManifestError::json(DOCKER_LIST))?;
        }
        let mut entries = if has_oci { self.oci_entries(&docker)? } else { Vec::new() };
        // Some releases of Docker leave the index empty when they save an image by its ID.
        if entries.is_empty() {
            self.index = None;
            for image in &docker {
                let manifest = Arc::new(Manifest::of_docker(self.files, image)?);
                entries.extend(Entry { name: None, tag: None, manifest, position: 0 }.named(&image.repo_tags));
            }
        }
        if entries.is_empty() { Err(PlanError::Empty) } else { Ok(entries) }
    }

    fn oci_entries(&mut self, docker: &[DockerImage]) -> Result<Vec<Entry>, PlanError> {
        let bytes = self.files.document(INDEX)?;
        let index: Document = json::parse(&bytes).map_err(ManifestError::json(INDEX))?;
        let listed = index.manifests.unwrap_or_default();
        self.index = Some(bytes);
        self.index_length = listed.len();
        let mut reader = Reader::new(self.files);
        let mut entries = Vec::new();
        let mut first_missing = None;
        for (position, descriptor) in listed.iter().enumerate() {
            match reader.read(descriptor) {
                Ok(manifest) => entries.extend(self.oci_entry(descriptor, position, manifest, docker)),
                // An entry with a platform is one part of an image.
                Err(error) if error.is_missing_file() && descriptor.platform.is_some() => {
                    self.warnings.push(format!("{} is skipped: {error}", label(descriptor)));
                    first_missing.get_or_insert(error);
                }
                Err(error) => return Err(error.into()),
            }
        }
        match first_missing {
            Some(error) if entries.is_empty() => Err(error.into()),
            _ => Ok(entries),
        }
    }

    fn oci_entry(
        &mut self,
        descriptor: &Descriptor,
        position: usize,
        manifest: Arc<Manifest>,
        docker: &[DockerImage],
    ) -> Vec<Entry> {
        if manifest.digest != descriptor.digest {
            self.warnings.push(format!(
                "the archive has only some platforms of {}, so its digest in the cluster is {} instead of {}",
                label(descriptor),
                manifest.digest,
                descriptor.digest
            ));
        }
        let name = annotated_name(descriptor).cloned();
        let tag = descriptor.annotations.get(REF_NAME).filter(|tag| is_tag(tag)).cloned();
        if name.is_none() && tag.is_none() && manifest.subject.is_some() {
            self.referrers.push(manifest);
            return Vec::new();
        }
        // An archive that is of both kinds may have its names only in Docker's part.
        let names = if name.is_none() { docker_names(docker, &manifest) } else { Vec::new() };
        Entry { name, tag, manifest, position }.named(&names)
    }

    fn adopt(&mut self, entries: Vec<Entry>, namespace: &Namespace) -> Result<Vec<(Name, Entry)>, PlanError> {
        let mut named = Vec::new();
        let mut nameless = Vec::new();
        for entry in entries {
            match &entry.name {
                Some(name) => named.push((namespace.adopt(name)?, entry)),
                None => nameless.push(entry.manifest),
            }
        }
        if named.is_empty() {
            return Err(PlanError::Nameless);
        }
        let included = named.iter().flat_map(|(_, entry)| entry.manifest.tree());
        let included: HashSet<&str> = included.map(|manifest| manifest.digest.as_str()).collect();
        for manifest in nameless.iter().filter(|manifest| !included.contains(manifest.digest.as_str())) {
            self.warnings.push(format!("{} is skipped: it has no name", manifest.digest));
        }
        Ok(named)
    }

    fn image(&self, mut name: Name, entries: Vec<Entry>) -> Result<Image, PlanError> {
        let manifest = match entries.as_slice() {
            [only] => only.manifest.clone(),
            _ => Arc::new(self.join(&name, entries)?),
        };
        name.digest = if name.tag.is_none() { Some(manifest.digest.clone()) } else { None };
        let tree: HashSet<&String> = manifest.tree().into_iter().map(|part| &part.digest).collect();
        let is_about = |referrer: &&Arc<Manifest>| referrer.subject.as_ref().is_some_and(|it| tree.contains(it));
        let referrers = self.referrers.iter().filter(is_about).cloned().collect();
        Ok(Image { name, manifest, referrers })
    }

    /// Some tools list the platforms of one image directly in `index.json`.
    fn join(&self, name: &Name, entries: Vec<Entry>) -> Result<Manifest, PlanError> {
        let mut platforms = HashSet::new();
        let is_one_image = entries.iter().all(|entry| {
            let is_part = entry.manifest.children.is_empty() && entry.name == entries[0].name;
            is_part && entry.manifest.platform.as_ref().is_none_or(|platform| platforms.insert(platform.to_string()))
        });
        let index = match &self.index {
            Some(index) if is_one_image && !platforms.is_empty() => index,
            _ => return Err(PlanError::Collision(name.clone())),
        };
        if entries.len() == self.index_length {
            let children = entries.into_iter().map(|entry| entry.manifest).collect();
            return Ok(Manifest::new(OCI_INDEX, index.clone()).with_children(children));
        }
        let kept = entries.into_iter().map(|entry| (entry.position, entry.manifest)).collect();
        Ok(manifest::reduced(OCI_INDEX, index, kept)?)
    }
}

impl Entry {
    /// One entry for each name, or this one if there are none.
    fn named(self, names: &[String]) -> Vec<Entry> {
        if names.is_empty() {
            return vec![self];
        }
        names.iter().map(|name| Entry { name: Some(name.clone()), ..self.clone() }).collect()
    }

    fn own_tag(&self, namespace: &Namespace) -> Option<String> {
        let of_name = self.name.as_ref().and_then(|name| namespace.adopt(name).ok()?.tag);
        of_name.or_else(|| self.tag.clone())
    }
}

/// Applies `--name`. If that has no tag and the archive has several images, they keep their own tags.
fn rename(entries: Vec<Entry>, namespace: &Namespace, text: &str) -> Result<Vec<(Name, Entry)>, PlanError> {
    let chosen = namespace.parse(text)?;
    if chosen.digest.is_some() {
        return Err(PlanError::NameWithDigest(text.to_owned()));
    }
    let is_other = |entry: &Entry| {
        entry.manifest.digest != entries[0].manifest.digest && entry.own_tag(namespace) != entries[0].own_tag(namespace)
    };
    let keeps_tags = !text.contains(':') && entries.iter().any(is_other);
    let name_of = |entry: &Entry| match entry.own_tag(namespace) {
        Some(tag) if keeps_tags => Name { tag: Some(tag), ..chosen.clone() },
        _ => chosen.clone(),
    };
    Ok(entries.into_iter().map(|entry| (name_of(&entry), entry)).collect())
}

/// The different manifests of each name, in the order of the archive.
fn group(named: Vec<(Name, Entry)>) -> Vec<(Name, Vec<Entry>)> {
    let mut groups: Vec<(Name, Vec<Entry>)> = Vec::new();
    let mut positions = HashMap::new();
    let mut seen = HashSet::new();
    for (name, entry) in named {
        let position = *positions.entry(name.to_string()).or_insert(groups.len());
        if position == groups.len() {
            groups.push((name, Vec::new()));
        }
        if seen.insert((position, entry.manifest.digest.clone())) {
            groups[position].1.push(entry);
        }
    }
    groups
}

fn docker_names(docker: &[DockerImage], manifest: &Manifest) -> Vec<String> {
    let configs: Vec<&String> =
        manifest.tree().into_iter().filter_map(|it| Some(&it.blobs.first()?.extent.name)).collect();
    let matching = docker.iter().filter(|image| configs.contains(&&entry_name(&image.config)));
    matching.flat_map(|image| image.repo_tags.clone()).collect()
}

/// What a warning calls an entry of `index.json`.
fn label(descriptor: &Descriptor) -> String {
    let name = annotated_name(descriptor).map_or("the image", String::as_str);
    match &descriptor.platform {
        Some(platform) => format!("{name} for {platform}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
