//! Lists of images, tags and referrers.

use std::collections::{BTreeMap, BTreeSet};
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
use crate::references::OCI_INDEX;
use crate::service::{Call, json};

#[derive(Serialize)]
struct Tags {
    name: String,
    tags: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    schema_version: u8,
    media_type: &'static str,
    manifests: Vec<Descriptor>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: Digest,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    artifact_type: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl Registry {
    pub(crate) async fn list_all(self: &Arc<Self>) -> Result<Response<Body>> {
        let mut listing = Listing::default();
        for (space, _) in catalog::heads(self.backend.store())? {
            if space.is_current(self.backend.store())? {
                listing.namespaces.push(self.inspect(&space, describe).await?);
            }
        }
        json("application/json", &listing)
    }

    pub(crate) async fn list_namespace(self: &Arc<Self>, call: &Call) -> Result<Response<Body>> {
        json("application/json", &Listing { namespaces: vec![self.inspect(&call.space, describe).await?] })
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
        let mut response =
            json("application/json", &Tags { name: format!("{}/{}", call.space.namespace(), call.repository), tags })?;
        if let Some(next) = next {
            let link = HeaderValue::try_from(format!("<{next}>; rel=\"next\"")).map_err(http::Error::from)?;
            response.headers_mut().insert(LINK, link);
        }
        Ok(response)
    }

    pub(crate) async fn list_referrers(self: &Arc<Self>, call: &Call, subject: Digest) -> Result<Response<Body>> {
        let repository = call.repository.clone();
        let found = self.inspect(&call.space, move |_, _, catalog| {
            let mut found = Vec::new();
            for ((_, digest), manifest) in catalog.manifests.into_iter().filter(|(key, _)| key.0 == repository) {
                let Some(referrer) = manifest.references.referrer.filter(|it| it.subject == subject) else { continue };
                found.push(Descriptor {
                    media_type: manifest.references.media_type,
                    digest,
                    size: manifest.size,
                    artifact_type: referrer.artifact_type,
                    annotations: referrer.annotations,
                });
            }
            Ok(found)
        });
        let mut manifests = found.await?;
        let wanted = call.query.get("artifactType");
        if wanted.is_some() {
            manifests.retain(|descriptor| descriptor.artifact_type.as_deref() == wanted);
        }
        let mut response = json(OCI_INDEX, &Index { schema_version: 2, media_type: OCI_INDEX, manifests })?;
        if wanted.is_some() {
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
    let mut named = BTreeSet::new();
    for ((repository, name), tag) in &catalog.tags {
        images.push(image(repository, Some(name), &tag.digest, tag.pushed));
        named.insert((repository, &tag.digest));
    }
    for ((repository, _), index) in &catalog.manifests {
        named.extend(index.references.children.iter().map(|child| (repository, &child.digest)));
    }
    for ((repository, digest), manifest) in &catalog.manifests {
        if !named.contains(&(repository, digest)) {
            images.push(image(repository, None, digest, manifest.pushed));
        }
    }
    Ok(NamespaceListing {
        name: space.namespace().to_owned(),
        used: catalog.used(),
        quota: registry.quota(space)?,
        images,
    })
}
