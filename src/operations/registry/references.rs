//! What a manifest refers to.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::names::{Digest, excerpt};

pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const MANIFEST_TYPES: [&str; 4] = [OCI_INDEX, DOCKER_LIST, OCI_MANIFEST, DOCKER_MANIFEST];
/// The layers or manifests that one manifest may list.
const MAX_REFERENCES: usize = 1000;
/// The bytes of a manifest with a subject, whose record repeats its annotations.
const MAX_REFERRER: usize = 256 << 10;

/// Why a manifest is refused.
#[derive(Debug, thiserror::Error)]
pub enum Invalid {
    #[error("{}", excerpt(&.0.to_string()))]
    Json(serde_json::Error),
    #[error("its media type is {0:?}, but must be that of an OCI or Docker schema 2 manifest or index")]
    MediaType(String),
    #[error("its mediaType is {document:?}, but the Content-Type is {header:?}")]
    TypesDiffer { document: String, header: String },
    #[error("its schemaVersion is {0}, but must be 2")]
    Schema(u64),
    #[error("it has no config")]
    NoConfig,
    #[error("it mixes the fields of an image with those of an index")]
    Ambiguous,
    #[error("it lists {0} entries, but may list at most {MAX_REFERENCES}")]
    TooManyReferences(usize),
    #[error("it has a subject, so it may have at most {MAX_REFERRER} bytes")]
    LargeReferrer,
}

/// A file that a manifest needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub digest: Digest,
    pub size: u64,
}

/// What the list of a subject's referrers shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Referrer {
    pub subject: Digest,
    pub artifact_type: Option<String>,
    /// A JSON object. As a map, many short annotations would take far more memory.
    pub annotations: Option<String>,
}

/// What a valid manifest refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct References {
    pub media_type: String,
    pub blobs: Vec<Blob>,
    /// The manifests of an index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub children: Vec<Blob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub referrer: Option<Referrer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema_version: u64,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
    subject: Option<Descriptor>,
}

/// Only a referrer's annotations are read.
#[derive(Deserialize)]
struct Annotated {
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: Digest,
    size: u64,
}

impl Descriptor {
    /// Clients do not upload such layers, which Windows images have.
    fn is_foreign(&self) -> bool {
        self.media_type.contains(".nondistributable.") || self.media_type.contains(".foreign.")
    }
}

impl References {
    /// Reads a manifest that was sent with this `Content-Type`.
    pub fn parse(bytes: &[u8], content_type: &str) -> Result<Self, Invalid> {
        let document: Document = serde_json::from_slice(bytes).map_err(Invalid::Json)?;
        let media_type = media_type(document.media_type.as_deref(), content_type)?;
        if document.schema_version != 2 {
            return Err(Invalid::Schema(document.schema_version));
        }
        let is_index = matches!(media_type, OCI_INDEX | DOCKER_LIST);
        let is_mixed = if is_index {
            document.config.is_some() || document.layers.is_some()
        } else {
            document.manifests.is_some()
        };
        if is_mixed {
            return Err(Invalid::Ambiguous);
        }
        if !is_index && document.config.is_none() {
            return Err(Invalid::NoConfig);
        }
        let listed = document.manifests.or(document.layers).unwrap_or_default();
        if listed.len() > MAX_REFERENCES {
            return Err(Invalid::TooManyReferences(listed.len()));
        }
        let mut references = Self { media_type: media_type.to_owned(), ..Self::default() };
        if let Some(subject) = document.subject {
            let artifact_type = document.artifact_type.or(document.config.as_ref().map(|it| it.media_type.clone()));
            references.referrer = Some(referrer(bytes, subject.digest, artifact_type)?);
        }
        for entry in document.config.into_iter().chain(listed).filter(|entry| !entry.is_foreign()) {
            // The index of a build cache lists layers.
            let is_child = is_index && MANIFEST_TYPES.contains(&entry.media_type.as_str());
            let list = if is_child { &mut references.children } else { &mut references.blobs };
            list.push(Blob { digest: entry.digest, size: entry.size });
        }
        Ok(references)
    }
}

fn media_type(document: Option<&str>, content_type: &str) -> Result<&'static str, Invalid> {
    let known = |text: &str| MANIFEST_TYPES.into_iter().find(|known| *known == text);
    let header = content_type.split(';').next().unwrap_or_default().trim();
    let chosen = document.filter(|text| !text.is_empty()).unwrap_or(header);
    let chosen = known(chosen).ok_or_else(|| Invalid::MediaType(excerpt(chosen)))?;
    if known(header).is_some_and(|header| header != chosen) {
        return Err(Invalid::TypesDiffer { document: chosen.to_owned(), header: header.to_owned() });
    }
    Ok(chosen)
}

fn referrer(bytes: &[u8], subject: Digest, artifact_type: Option<String>) -> Result<Referrer, Invalid> {
    if bytes.len() > MAX_REFERRER {
        return Err(Invalid::LargeReferrer);
    }
    let annotated: Annotated = serde_json::from_slice(bytes).map_err(Invalid::Json)?;
    let annotations = annotated.annotations.filter(|map| !map.is_empty()).map(|map| serde_json::to_string(&map));
    Ok(Referrer { subject, artifact_type, annotations: annotations.transpose().map_err(Invalid::Json)? })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn descriptor(media_type: &str, content: &str) -> Value {
        json!({"mediaType": media_type, "digest": Digest::of(content.as_bytes()), "size": content.len()})
    }

    fn parse(document: &Value, content_type: &str) -> Result<References, Invalid> {
        References::parse(document.to_string().as_bytes(), content_type)
    }

    #[test]
    fn an_image_needs_its_configuration_and_its_distributable_layers() {
        let foreign = descriptor("application/vnd.docker.image.rootfs.foreign.diff.tar.gzip", "windows");
        let image =
            json!({"schemaVersion": 2, "config": descriptor("c", "{}"), "layers": [foreign, descriptor("l", "abc")]});
        let references = parse(&image, &format!("{OCI_MANIFEST}; charset=utf-8")).unwrap();
        assert_eq!(references.blobs.iter().map(|blob| blob.size).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(references.media_type, OCI_MANIFEST);
    }

    #[test]
    fn an_index_may_list_manifests_and_blobs() {
        let entries = [descriptor(OCI_MANIFEST, "m"), descriptor("application/vnd.buildkit.cacheconfig.v0", "cache")];
        let references = parse(&json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}), "").unwrap();
        assert_eq!(references.children[0].digest, Digest::of(b"m"));
        assert_eq!(references.blobs[0].digest, Digest::of(b"cache"));
    }

    #[test]
    fn a_refusal_names_the_fault() {
        let config = descriptor("c", "{}");
        let large = json!({"a": "x".repeat(MAX_REFERRER)});
        for (document, content_type, expected) in [
            (json!({"schemaVersion": 1}), "application/json", "media type is \"application/json\""),
            (json!({"schemaVersion": 3, "config": config}), OCI_MANIFEST, "schemaVersion is 3"),
            (json!({"schemaVersion": 2}), OCI_MANIFEST, "no config"),
            (json!({"schemaVersion": 2, "mediaType": OCI_INDEX}), OCI_MANIFEST, "but the Content-Type"),
            (json!({"schemaVersion": 2, "config": config, "manifests": []}), OCI_MANIFEST, "mixes"),
            (json!({"schemaVersion": 2, "config": {"digest": "sha256:../x", "size": 1}}), OCI_MANIFEST, "sha256:../x"),
            (json!({"schemaVersion": 2, "manifests": vec![&config; MAX_REFERENCES + 1]}), OCI_INDEX, "at most 1000"),
            (json!({"schemaVersion": 2, "subject": config, "annotations": large}), OCI_INDEX, "has a subject"),
        ] {
            let message = parse(&document, content_type).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
