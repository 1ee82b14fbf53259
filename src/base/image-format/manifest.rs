//! Manifests and indexes, from registries and archives, and the search for this machine's image in them.

use std::collections::BTreeMap;

use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue};

use crate::config::parse_config;
use crate::json::{self, Field, fields};
use crate::platform::{Fit, Platform};
use crate::reference::is_digest;

/// Layers of an image. overlayfs stacks 500, one of which may be needed for implied folders.
pub const MAX_LAYERS: usize = 499;
/// Largest manifest or index, as in the distribution specification.
pub const MAX_MANIFEST: u64 = 4 << 20;
/// Manifests and nested indexes that one [`Search`] reads.
const MAX_VISITS: usize = 16;
/// Indexes and image manifests, each in its OCI and its Docker form.
const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];

/// The `Accept` header for manifests. In one line, for some registries read no further.
pub fn accept() -> HeaderMap {
    let value = HeaderValue::from_str(&MEDIA_TYPES.join(", "));
    value.into_iter().map(|value| (ACCEPT, value)).collect()
}

/// What the name of an image leads to.
#[derive(Debug, Clone)]
pub enum Manifest {
    Image(Box<ImageManifest>),
    /// Images for several platforms.
    Index(Vec<Descriptor>),
}

/// The parts of one image.
#[derive(Debug, Clone)]
pub struct ImageManifest {
    pub config: Descriptor,
    /// Lowest first.
    pub layers: Vec<Descriptor>,
}

/// A reference to a blob or another manifest.
#[derive(Debug, Clone, Default)]
pub struct Descriptor {
    pub media_type: String,
    pub digest: String,
    pub size: i64,
    pub platform: Option<Platform>,
    pub annotations: BTreeMap<String, String>,
}

/// An image or an index. Its content decides which, because the media type is optional.
#[derive(Default)]
struct Document {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Vec<Descriptor>,
}

impl Manifest {
    /// Reads a manifest whose bytes have been verified.
    ///
    /// # Errors
    /// The text says what is wrong with it.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let Document { manifests, config, layers } =
            json::parse(text).map_err(|error| format!("invalid manifest: {error}"))?;
        let is_image = config.is_some() || !layers.is_empty();
        match manifests {
            // One document must not mean an image to one reader and an index to another (CVE-2021-41190).
            Some(entries) if is_image && !entries.is_empty() => {
                Err("manifest is both an image and an index".to_owned())
            }
            _ if is_image => Ok(Self::Image(Box::new(ImageManifest::new(config.unwrap_or_default(), layers)?))),
            Some(entries) => Ok(Self::Index(entries)),
            None => Err("manifest is neither an image nor an index (schema 1 is not supported)".to_owned()),
        }
    }
}

impl ImageManifest {
    fn new(config: Descriptor, mut layers: Vec<Descriptor>) -> Result<Self, String> {
        // Other blobs may be listed between the layers; they have no diff id.
        if layers.iter().any(Descriptor::is_layer) {
            layers.retain(Descriptor::is_layer);
        }
        if layers.len() > MAX_LAYERS {
            return Err(format!("image has {} layers, more than {MAX_LAYERS}", layers.len()));
        }
        for part in layers.iter().chain([&config]) {
            if !is_digest(&part.digest) || part.size < 0 {
                return Err(format!("manifest references an invalid blob {:?} of {} bytes", part.digest, part.size));
            }
        }
        Ok(Self { config, layers })
    }

    /// Whether it holds something other than a file system: an attestation, a signature, a chart.
    #[must_use]
    pub fn is_artifact(&self) -> bool {
        self.layers.first().is_some_and(|blob| !blob.is_layer())
    }
}

impl Descriptor {
    /// How well the platform that it states suits this machine.
    #[must_use]
    pub fn fit(&self) -> Fit {
        self.platform.as_ref().map_or(Fit::Unstated, Platform::fit)
    }

    fn is_layer(&self) -> bool {
        let families = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];
        self.media_type.is_empty() || families.iter().any(|family| self.media_type.starts_with(family))
    }
}

impl Field for Descriptor {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(
            json,
            &mut [
                ("mediatype", &mut self.media_type),
                ("digest", &mut self.digest),
                ("size", &mut self.size),
                ("platform", &mut self.platform),
                ("annotations", &mut self.annotations),
            ],
        )
    }
}

impl Field for Document {
    fn read(&mut self, json: &str) -> serde_json::Result<()> {
        fields(
            json,
            &mut [("manifests", &mut self.manifests), ("config", &mut self.config), ("layers", &mut self.layers)],
        )
    }
}

/// A depth-first search through an index and those nested in it, best platform first. The caller reads the documents.
///
/// The platform of an index entry is trusted. An image's own configuration counts only if its entry states no platform:
/// cross-compiled images often carry that of the machine that built them.
pub struct Search {
    /// The worst fit that is acceptable.
    worst: Fit,
    /// Entries still to visit, the next one last.
    pending: Vec<Descriptor>,
    visits: usize,
    unstated: bool,
}

impl Search {
    #[must_use]
    pub fn new(worst: Fit) -> Self {
        Self { worst, pending: Vec::new(), visits: 0, unstated: false }
    }

    /// Adds the entries of an index. They are visited before those of the index that contains it.
    pub fn enter(&mut self, mut entries: Vec<Descriptor>) {
        entries.retain(|entry| entry.fit() <= self.worst && is_digest(&entry.digest));
        entries.sort_by_cached_key(Descriptor::fit);
        entries.truncate(MAX_VISITS);
        self.pending.extend(entries.into_iter().rev());
    }

    /// The digest of the next document to read; `None` if no image matches.
    pub fn next_digest(&mut self) -> Option<String> {
        let entry = self.pending.pop().filter(|_| self.visits < MAX_VISITS)?;
        self.visits += 1;
        self.unstated = entry.fit() == Fit::Unstated;
        Some(entry.digest)
    }

    /// Whether the image just read is the result only if [`Search::accepts`] its configuration.
    #[must_use]
    pub fn needs_config(&self) -> bool {
        self.unstated
    }

    /// Whether the image just read, which has this configuration, is the result.
    #[must_use]
    pub fn accepts(&self, config: &[u8]) -> bool {
        // A configuration that cannot be parsed is reported by whoever uses the image.
        !self.unstated || parse_config(config).ok().is_none_or(|parsed| parsed.platform.fit() <= self.worst)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::archive::architecture;

    fn descriptor(digit: &str) -> Value {
        json!({"digest": format!("sha256:{}", digit.repeat(64)), "size": 1})
    }

    fn entry(digit: &str, platform: Value) -> Value {
        let mut entry = descriptor(digit);
        entry["platform"] = platform;
        entry
    }

    fn parse(manifest: &Value) -> Result<Manifest, String> {
        Manifest::parse(manifest.to_string().as_bytes())
    }

    fn index(entries: &[Value]) -> Vec<Descriptor> {
        let Ok(Manifest::Index(entries)) = parse(&json!({"Manifests": entries, "layers": null})) else {
            panic!("not an index")
        };
        entries
    }

    /// The digits of the digests that are left, in the order of their visits.
    fn visits(search: &mut Search) -> String {
        std::iter::from_fn(|| search.next_digest()?.pop()).collect()
    }

    #[test]
    fn an_index_leads_to_the_image_for_this_machine() {
        let entries = index(&[
            entry("0", Value::Null),
            entry("1", json!({"os": "linux", "architecture": "s390x"})),
            entry("2", json!({"os": "unknown", "architecture": "unknown"})),
            entry("3", json!({"os": "linux", "architecture": architecture(), "variant": "v3"})),
            entry("4", json!({"os": "linux", "architecture": architecture(), "os.features": ["erofs"]})),
            entry("5", json!({"OS": "linux", "Architecture": architecture()})),
            entry("6", json!({"architecture": std::env::consts::ARCH})),
        ]);
        for (worst, order) in [(Fit::Unstated, "560"), (Fit::Extended, "5603")] {
            let mut search = Search::new(worst);
            search.enter(entries.clone());
            assert_eq!(visits(&mut search), order);
        }
    }

    #[test]
    fn a_configuration_decides_only_where_the_index_states_no_platform() {
        let foreign = br#"{"architecture":"s390x"}"#;
        let mut search = Search::new(Fit::Unstated);
        assert!(search.accepts(foreign), "without an index");
        search.enter(index(&[entry("1", json!({"architecture": architecture()})), descriptor("2")]));
        search.next_digest().unwrap();
        assert!(!search.needs_config() && search.accepts(foreign));
        search.next_digest().unwrap();
        assert!(search.needs_config() && !search.accepts(foreign));
        assert!(search.accepts(json!({"architecture": architecture()}).to_string().as_bytes()));
    }

    #[test]
    fn nested_indexes_are_searched_depth_first_and_not_for_ever() {
        let mut search = Search::new(Fit::Unstated);
        search.enter(index(&[descriptor("1"), descriptor("2")]));
        search.next_digest().unwrap();
        search.enter(index(&[descriptor("3")]));
        assert_eq!(visits(&mut search), "32");
        search.enter(index(&vec![descriptor("4"); 100]));
        assert_eq!(visits(&mut search).len(), MAX_VISITS - 3);
    }

    #[test]
    fn blobs_that_are_not_layers_are_left_out() {
        let mut note = descriptor("3");
        note["mediaType"] = "application/vnd.in-toto+json".into();
        let image = |layers: Value| match parse(&json!({"config": descriptor("1"), "layers": layers, "manifests": []}))
        {
            Ok(Manifest::Image(image)) => (image.layers.len(), image.is_artifact()),
            other => panic!("{other:?}"),
        };
        assert_eq!(image(json!([note, descriptor("2")])), (1, false));
        assert_eq!(image(json!([note])), (1, true));
        assert_eq!(image(Value::Null), (0, false));
    }

    #[test]
    fn ambiguous_and_absurd_manifests_are_refused() {
        let image = json!({"schemaVersion": 2, "config": descriptor("1"), "layers": [descriptor("2")]});
        assert!(matches!(parse(&image), Ok(Manifest::Image(_))));
        let mut both = image.clone();
        both["MANIFESTS"] = json!([descriptor("3")]);
        assert!(parse(&both).unwrap_err().contains("both an image and an index"));
        let mut many = image.clone();
        many["layers"] = vec![descriptor("2"); 500].into();
        assert!(parse(&many).unwrap_err().contains("500 layers"));
        let mut path = image.clone();
        path["layers"][0]["digest"] = "sha256:../../x".into();
        assert!(parse(&path).unwrap_err().contains("invalid blob"));
        assert!(parse(&json!({"schemaVersion": 1, "fsLayers": []})).unwrap_err().contains("schema 1"));
    }
}
