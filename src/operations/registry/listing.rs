//! Lists of images, tags and referrers.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::{ListedImage, Listing, NamespaceListing};
use http::header::LINK;
use http::{HeaderValue, Response};
use jiff::Timestamp;
use serde::Serialize;

use crate::Registry;
use crate::catalog::{self, Catalog};
use crate::error::{Error, Result};
use crate::names::{Digest, Space, excerpt};
use crate::references::{OCI_INDEX, References};
use crate::service::{Call, document, json};

#[derive(Serialize)]
struct Tags {
    name: String,
    tags: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: Digest,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    artifact_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<BTreeMap<String, String>>,
}

impl Registry {
    pub(crate) async fn list_all(self: &Arc<Self>) -> Result<Response<Body>> {
        let mut listing = Listing::default();
        for (space, _) in catalog::heads(self.backend.store())? {
            if space.is_current(self.backend.store())? {
                listing.namespaces.push(self.inspect(&space, describe).await?);
            }
        }
        listing.namespaces.retain(|namespace| !namespace.images.is_empty());
        json(&listing)
    }

    pub(crate) async fn list_namespace(self: &Arc<Self>, call: &Call) -> Result<Response<Body>> {
        json(&Listing { namespaces: vec![self.inspect(&call.space, describe).await?] })
    }

    pub(crate) async fn list_tags(self: &Arc<Self>, call: &Call) -> Result<Response<Body>> {
        let invalid = |text| Error::InvalidParameter { name: "n", value: excerpt(text), expected: "a number of tags" };
        let limit = call.query.get("n").map_or(Ok(usize::MAX), |text| text.parse().map_err(|_| invalid(text)))?;
        let (repository, last) = (call.repository.clone(), call.query.get("last").unwrap_or_default().to_owned());
        let tags = self.inspect(&call.space, move |_, space, catalog| {
            if !catalog.manifests.keys().any(|key| key.0 == repository) {
                return Err(Error::UnknownRepository(space.image_name(&repository)));
            }
            Ok(catalog.tags.into_keys().filter(|key| key.0 == repository && key.1 > last).map(|key| key.1).collect())
        });
        let mut tags: Vec<String> = tags.await?;
        let next = (tags.len() > limit && limit > 0)
            .then(|| call.path(format_args!("tags/list?n={limit}&last={}", tags[limit - 1])));
        tags.truncate(limit);
        let mut response = json(&Tags { name: format!("{}/{}", call.space.namespace(), call.repository), tags })?;
        if let Some(next) = next {
            let link = HeaderValue::try_from(format!("<{next}>; rel=\"next\"")).map_err(http::Error::from)?;
            response.headers_mut().insert(LINK, link);
        }
        Ok(response)
    }

    pub(crate) async fn list_referrers(self: &Arc<Self>, call: &Call, subject: Digest) -> Result<Response<Body>> {
        let (repository, wanted) = (call.repository.clone(), call.query.get("artifactType").map(str::to_owned));
        let is_filtered = wanted.is_some();
        let index = self.inspect(&call.space, move |_, _, catalog| {
            let mut entries = Vec::new();
            for ((_, digest), manifest) in catalog.manifests.into_iter().filter(|(key, _)| key.0 == repository) {
                let References { media_type, referrer, .. } = manifest.references;
                let Some(referrer) = referrer.filter(|it| it.subject == subject) else { continue };
                if is_filtered && referrer.artifact_type != wanted {
                    continue;
                }
                entries.push(serde_json::to_string(&Descriptor {
                    media_type,
                    digest,
                    size: manifest.size,
                    artifact_type: referrer.artifact_type,
                    annotations: referrer.annotations.as_deref().map(serde_json::from_str).transpose()?,
                })?);
            }
            Ok(format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_INDEX}","manifests":[{}]}}"#, entries.join(",")))
        });
        let mut response = document(OCI_INDEX, index.await?.into())?;
        if is_filtered {
            response.headers_mut().insert("oci-filters-applied", HeaderValue::from_static("artifactType"));
        }
        Ok(response)
    }
}

fn describe(registry: &Registry, space: &Space, catalog: Catalog) -> Result<NamespaceListing> {
    let image = |repository: &String, tag: Option<&String>, digest: &Digest, pushed: i64| ListedImage {
        repository: repository.clone(),
        tag: tag.cloned(),
        digest: digest.to_string(),
        size: catalog.manifests.get(&(repository.clone(), digest.clone())).map_or(0, |manifest| manifest.total_size),
        pushed: Timestamp::from_second(pushed).unwrap_or_default().to_string(),
    };
    let mut images = Vec::new();
    for ((repository, name), tag) in &catalog.tags {
        images.push(image(repository, Some(name), &tag.digest, tag.pushed));
    }
    for ((repository, digest), manifest) in catalog.untagged() {
        images.push(image(repository, None, digest, manifest.pushed));
    }
    Ok(NamespaceListing {
        name: space.namespace().to_owned(),
        used: catalog.used(),
        quota: registry.quota(space)?,
        images,
    })
}
