//! The images in an archive and their names: from the `index.json` of an OCI layout, or docker's `manifest.json`.

use std::collections::{BTreeSet, HashMap};

use super::archive::{Archive, ArchivedImage, architecture, digest_of, entry_name};
use super::config::parse_config;
use super::json::{self, Field, fields};
use super::platform::{Fit, Platform};
use super::{ImageResult, Reference};
use crate::manifest::{Descriptor, Manifest, Search};

/// What an archive holds for this machine.
#[derive(Debug, Default)]
pub struct Catalog {
    pub images: Vec<ArchivedImage>,
    /// What is left out or may not run.
    pub warnings: Vec<String>,
}

/// An image as the archive lists it. Several may have the same name, for different platforms.
struct Listed {
    names: Vec<Reference>,
    /// Digests that lead to it: of its index, if it has one, then of its manifest.
    digests: Vec<String>,
    platform: Platform,
    config: Vec<u8>,
    layers: Vec<String>,
}

/// An item of `manifest.json`.
#[derive(Default)]
pub struct DockerImage {
    pub config: String,
    pub repo_tags: Vec<String>,
    pub layers: Vec<String>,
}

impl Field for DockerImage {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(
            json,
            &mut [("config", &mut self.config), ("repotags", &mut self.repo_tags), ("layers", &mut self.layers)],
        )
    }
}

impl Archive {
    /// Every image in the archive.
    ///
    /// # Errors
    /// When the archive is damaged or has no image for this machine.
    pub fn catalog(&self) -> ImageResult<Catalog> {
        let mut catalog = Catalog::default();
        let has_docker = self.contains("manifest.json");
        let listed = if self.contains("index.json") && (self.contains("oci-layout") || !has_docker) {
            self.oci_images(&mut catalog.warnings)?
        } else if has_docker {
            self.docker_images()?
        } else {
            return Err(
                self.damaged("the archive contains neither index.json (OCI layout) nor manifest.json (docker save)")
            );
        };
        catalog.add(listed);
        if catalog.images.is_empty() {
            let reason = catalog.warnings.first().map(|warning| format!(": {warning}")).unwrap_or_default();
            return Err(self.damaged(format!("the archive contains no image for linux/{}{reason}", architecture())));
        }
        Ok(catalog)
    }

    fn docker_list(&self) -> ImageResult<Vec<DockerImage>> {
        json::parse(&self.document("manifest.json")?)
            .map_err(|error| self.damaged(format!("invalid manifest.json: {error}")))
    }

    fn docker_images(&self) -> ImageResult<Vec<Listed>> {
        let listed = |image: DockerImage| {
            let config = self.document(&entry_name(&image.config))?;
            Ok(Listed {
                names: image.repo_tags.iter().map(|name| Reference::parse(name)).collect::<ImageResult<_>>()?,
                digests: Vec::new(),
                platform: platform_of(&config),
                config,
                layers: image.layers.iter().map(entry_name).collect(),
            })
        };
        self.docker_list()?.into_iter().map(listed).collect()
    }

    fn oci_images(&self, warnings: &mut Vec<String>) -> ImageResult<Vec<Listed>> {
        let Manifest::Index(entries) = self.manifest("index.json", &self.document("index.json")?)? else {
            return Err(self.damaged("index.json is not an index"));
        };
        // An archive that is both kinds at once may have its names only in docker's part.
        let mut docker_names: HashMap<String, Vec<String>> = HashMap::new();
        if self.contains("manifest.json") {
            for image in self.docker_list()? {
                docker_names.entry(entry_name(&image.config)).or_default().extend(image.repo_tags);
            }
        }
        let mut images = Vec::new();
        for entry in &entries {
            let name = annotated_name(entry);
            let Some(mut image) = self.search(entry)? else {
                if !self.contains(&blob(&entry.digest)) && entry.fit() != Fit::Foreign {
                    warnings.push(format!("{} is missing", blob(&entry.digest)));
                } else if let Some(name) = name {
                    warnings.push(format!("{name} is skipped: it has no image for linux/{}", architecture()));
                }
                continue;
            };
            let names = match name {
                Some(name) => vec![name.clone()],
                None => docker_names.remove(&blob(&digest_of(&image.config))).unwrap_or_default(),
            };
            for name in names {
                match Reference::parse(&name) {
                    Ok(name) => image.names.push(name),
                    Err(_) => warnings.push(format!("the name {name:?} is skipped: it is not a valid image name")),
                }
            }
            images.push(image);
        }
        Ok(images)
    }

    /// Follows an entry of `index.json` to its image. An archive may lack the blobs of some platforms.
    fn search(&self, entry: &Descriptor) -> ImageResult<Option<Listed>> {
        // Whoever imports an image for `amd64/v3` has chosen it for this machine.
        let mut search = Search::new(Fit::Extended);
        let mut next = Some(entry.digest.clone());
        while let Some(digest) = next {
            if self.contains(&blob(&digest)) {
                match self.manifest(&digest, &self.verified(&digest)?)? {
                    Manifest::Index(entries) => search.enter(entries),
                    Manifest::Image(image) if image.is_artifact() || !self.contains(&blob(&image.config.digest)) => {}
                    Manifest::Image(image) => {
                        let config = self.verified(&image.config.digest)?;
                        if search.accepts(&config) {
                            // What an index has chosen counts as made for this machine.
                            let (mut digests, mut platform) = (vec![entry.digest.clone()], Platform::default());
                            if digest == entry.digest {
                                platform = entry.platform.clone().unwrap_or_else(|| platform_of(&config));
                            } else {
                                digests.push(digest);
                            }
                            let layers = image.layers.iter().map(|layer| blob(&layer.digest)).collect();
                            return Ok(Some(Listed { names: Vec::new(), digests, platform, config, layers }));
                        }
                    }
                }
            }
            next = search.next_digest();
        }
        Ok(None)
    }

    fn manifest(&self, name: &str, text: &[u8]) -> ImageResult<Manifest> {
        Manifest::parse(text).map_err(|why| self.damaged(format!("{name}: {why}")))
    }

    /// A blob whose content has the digest it is named by.
    fn verified(&self, digest: &str) -> ImageResult<Vec<u8>> {
        let bytes = self.document(&blob(digest))?;
        let found = digest_of(&bytes);
        if found != digest {
            return Err(self.damaged(format!("blob {digest} does not match its digest: got {found}")));
        }
        Ok(bytes)
    }
}

impl Catalog {
    /// Gives each name to the image whose platform suits best; of equal ones to the last, as containerd does.
    ///
    /// An image for another platform is kept if nothing better has its name: its label may be wrong, or the machine may
    /// emulate it.
    fn add(&mut self, listed: Vec<Listed>) {
        let key = |name: &Reference| name.tagged().or_else(|| name.digested());
        let mut owners = HashMap::new();
        for (position, image) in listed.iter().enumerate() {
            let fit = image.platform.fit();
            for name in &image.names {
                let owner = owners.entry(key(name)).or_insert((fit, position));
                if fit <= owner.0 {
                    *owner = (fit, position);
                }
            }
        }
        let any_suits = listed.iter().any(|image| image.platform.fit() != Fit::Foreign);
        let mut positions = HashMap::new();
        for (position, mut image) in listed.into_iter().enumerate() {
            let (named, foreign) = (!image.names.is_empty(), image.platform.fit() == Fit::Foreign);
            image.names.retain(|name| owners.get(&key(name)).is_some_and(|owner| owner.1 == position));
            if image.names.is_empty() && (named || (foreign && any_suits)) {
                continue;
            }
            let id = digest_of(&image.config);
            if foreign {
                let shown = image.names.first().and_then(key).unwrap_or_else(|| id.clone());
                self.warnings.push(format!(
                    "{shown} is for {}, this machine is linux/{}",
                    image.platform,
                    architecture()
                ));
            }
            let known = *positions.entry(id).or_insert(self.images.len());
            if known == self.images.len() {
                self.images.push(ArchivedImage { config: image.config, layers: image.layers, ..Default::default() });
            }
            let known = &mut self.images[known];
            for name in &image.names {
                known.names.extend(name.tagged().or_else(|| name.digested()));
                known.digests.extend(name.digested());
                known.digests.extend(image.digests.iter().map(|digest| format!("{}@{digest}", name.name)));
            }
        }
        for list in self.images.iter_mut().flat_map(|image| [&mut image.names, &mut image.digests]) {
            let mut seen = BTreeSet::new();
            list.retain(|name| seen.insert(name.clone()));
        }
    }
}

/// A configuration that cannot be parsed is reported when its image is added.
fn platform_of(config: &[u8]) -> Platform {
    parse_config(config).map(|parsed| parsed.platform).unwrap_or_default()
}

/// The image name that an entry of `index.json` states.
pub fn annotated_name(descriptor: &Descriptor) -> Option<&String> {
    // containerd writes the full name; the OCI annotation may hold just a tag, which names nothing.
    let full = descriptor.annotations.get("io.containerd.image.name").filter(|name| !name.is_empty());
    let reference = descriptor.annotations.get("org.opencontainers.image.ref.name");
    full.or_else(|| reference.filter(|name| name.contains(['/', ':'])))
}

/// The path of a blob in an OCI layout.
pub fn blob(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}
