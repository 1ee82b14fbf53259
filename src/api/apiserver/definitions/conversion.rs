//! Versions that only a webhook can make of each other (`spec.conversion.strategy: Webhook`).
//!
//! Everything else of a conversion is [`codec::from_storage`], which needs no network. Objects pass here first wherever they
//! leave the store, and before they enter it.

use crate::encoding::codec;
use crate::kinds::resources::Resource;
use bytes::Bytes;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use coracle_storage::object::meta;
use coracle_strategy::field::Field;
use coracle_strategy::selector::labels;
use coracle_webhook::{Client, ClientConfig, Dialer};
use serde::Deserialize;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::pin::pin;
use std::time::Duration;

/// How long a webhook may take, as upstream's client waits.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Objects that one call is about.
const BATCH: usize = 500;

/// The webhook of a definition.
pub struct Converter {
    /// Why there is none when the definition cannot be used.
    client: Result<Client, String>,
    /// `ConversionReview` in the newest version that both sides know.
    review: &'static str,
}

impl Converter {
    /// From `spec.conversion`; none when versions differ only in their names.
    pub fn read(conversion: &Value) -> Option<Converter> {
        if conversion["strategy"] != "Webhook" {
            return None;
        }
        let webhook = &conversion["webhook"];
        let known = webhook["conversionReviewVersions"].as_array().into_iter().flatten();
        let review = known.filter_map(Value::as_str).find_map(|version| match version {
            "v1" => Some("apiextensions.k8s.io/v1"),
            "v1beta1" => Some("apiextensions.k8s.io/v1beta1"),
            _ => None,
        });
        let config = ClientConfig::deserialize(&webhook["clientConfig"]).map_err(|error| error.to_string());
        let client = config.and_then(|config| Client::new(&config));
        Some(Converter { client, review: review.unwrap_or("apiextensions.k8s.io/v1") })
    }

    /// Brings objects of any version to one.
    async fn convert(&self, dialer: &Dialer, api_version: &str, objects: &mut [&mut Value]) -> Result<(), String> {
        let client = self.client.as_ref().map_err(Clone::clone)?;
        let uid = names::uuid();
        let request = json!({"uid": uid, "desiredAPIVersion": api_version, "objects": objects});
        let review = json!({"apiVersion": self.review, "kind": "ConversionReview", "request": request});
        let answer = client.post(dialer, review.to_string().into(), TIMEOUT).await?;
        let read = async { read_answer(self.review, &uid, &answer, api_version, objects) };
        heavy::run(answer.len(), pin!(read)).await
    }
}

/// Replaces `objects` by those in a webhook's answer to the ConversionReview of this `review` version and `uid`.
///
/// # Errors
/// The answer is malformed, reports a failure, or holds other objects.
pub fn read_answer(
    review: &str,
    uid: &str,
    answer: &[u8],
    api_version: &str,
    objects: &mut [&mut Value],
) -> Result<(), String> {
    let mut answer: Value = serde_json::from_slice(answer).map_err(|error| error.to_string())?;
    if review.ends_with("/v1") {
        if answer["apiVersion"] != review || answer["kind"] != "ConversionReview" {
            let found = format!("{}, Kind={}", answer["apiVersion"], answer["kind"]).replace('"', "");
            return Err(format!("expected webhook response of {review}, Kind=ConversionReview, got {found}"));
        }
        if answer["response"].is_object() && answer["response"]["uid"] != uid {
            let found = answer["response"]["uid"].as_str().unwrap_or_default();
            return Err(format!("expected response.uid={uid:?}, got {found:?}"));
        }
    }
    let response = answer.get_mut("response").filter(|response| response.is_object()).ok_or("no response provided")?;
    let result = &response["result"];
    if result["status"] != "Success" {
        let status = result["status"].as_str().unwrap_or_default();
        return Err(match result["message"].as_str().unwrap_or_default() {
            "" => format!("response.result.status was '{status}', not 'Success'"),
            message => message.to_owned(),
        });
    }
    let converted = match response["convertedObjects"].take() {
        Value::Array(converted) => converted,
        _ => Vec::new(),
    };
    if converted.len() != objects.len() {
        return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
    }
    for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
        let checked = accept(object, converted, api_version);
        **object = checked.map_err(|why| format!("returned invalid converted object at index {index}: {why}"))?;
    }
    Ok(())
}

/// What a webhook made of an object, if it is still the same object. Of its metadata only labels and annotations may change.
fn accept(before: &Value, mut after: Value, api_version: &str) -> Result<Value, String> {
    if after["apiVersion"] != api_version {
        let found = after["apiVersion"].as_str().unwrap_or_default();
        return Err(format!("invalid groupVersion (expected {api_version}, received {found})"));
    }
    if after["kind"] != before["kind"] {
        return Err(format!("invalid kind (expected {}, received {})", before["kind"], after["kind"]).replace('"', ""));
    }
    let Value::Object(new) = after["metadata"].take() else {
        return Err("missing metadata in converted object".to_owned());
    };
    let new = Value::Object(new);
    for (what, key) in [("name", "name"), ("namespace", "namespace"), ("UID", "uid")] {
        let (old, new) = (meta(before, key), new[key].as_str().unwrap_or_default());
        if old != new {
            return Err(format!("must have the same {what}: {old} != {new}"));
        }
    }
    let mut metadata = before["metadata"].clone();
    for key in ["labels", "annotations"] {
        match &new[key] {
            Value::Null => drop(metadata.as_object_mut().and_then(|metadata| metadata.remove(key))),
            Value::Object(entries) if entries.values().all(Value::is_string) => {
                let faults = if key == "labels" {
                    labels(&Field::new(&new[key], "metadata.labels"))
                } else {
                    Default::default()
                };
                if let Some(fault) = faults.first() {
                    return Err(format!("invalid metadata: {fault}"));
                }
                metadata[key] = new[key].clone();
            }
            _ => return Err(format!("metadata.{key} must be a map of strings")),
        }
    }
    after["metadata"] = metadata;
    Ok(after)
}

/// Brings objects to a version with the help of the kind's webhook, if it has one.
///
/// # Errors
/// 500 when the webhook does not do it.
pub async fn convert(dialer: &Dialer, resource: &Resource, version: &str, objects: &mut [Value]) -> Result<(), Status> {
    let Some(converter) = resource.definition().and_then(|definition| definition.converter()) else { return Ok(()) };
    let api_version = resource.api_version(version);
    let mut others: Vec<&mut Value> =
        objects.iter_mut().filter(|object| object["apiVersion"] != api_version.as_str()).collect();
    for object in &mut others {
        // A webhook sees what a client of that version would see.
        let own = object["apiVersion"].as_str().and_then(|own| own.rsplit('/').next()).unwrap_or_default().to_owned();
        codec::from_storage(resource, &own, object);
    }
    for batch in others.chunks_mut(BATCH) {
        let of = format!("{}, Kind={}", batch[0]["apiVersion"].as_str().unwrap_or_default(), resource.kind);
        let converted = converter.convert(dialer, &api_version, batch).await;
        converted.map_err(|why| Status::internal(format!("conversion webhook for {of} failed: {why}")))?;
    }
    others.into_iter().for_each(|object| codec::from_storage(resource, version, object));
    Ok(())
}

/// As [`convert`], for stored values.
///
/// # Errors
/// 500 when the webhook does not do it.
pub async fn open<'a>(
    dialer: &Dialer,
    resource: &Resource,
    version: &str,
    values: impl IntoIterator<Item = &'a mut Bytes>,
) -> Result<(), Status> {
    if !resource.needs_webhook() {
        return Ok(());
    }
    let mut values: Vec<&mut Bytes> = values.into_iter().filter(|value| !value.is_empty()).collect();
    let read =
        values.iter().map(|value| coracle_apimachinery::json::from_slice(value)).collect::<Result<Vec<Value>, _>>();
    let mut objects = read.map_err(Status::internal)?;
    Box::pin(convert(dialer, resource, version, &mut objects)).await?;
    for (value, object) in values.iter_mut().zip(objects) {
        **value = object.to_string().into();
    }
    Ok(())
}

/// An object as it is stored.
///
/// # Errors
/// 500 when the webhook does not do it.
pub async fn close<'o>(dialer: &Dialer, resource: &Resource, object: &'o Value) -> Result<Cow<'o, Value>, Status> {
    if !resource.needs_webhook() {
        return Ok(Cow::Borrowed(object));
    }
    let mut objects = [object.clone()];
    Box::pin(convert(dialer, resource, &resource.storage_version, &mut objects)).await?;
    let [object] = objects;
    Ok(Cow::Owned(object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_may_change_labels_but_not_whose_object_it_is() {
        let before = json!({"apiVersion": "e.x/v1", "kind": "K", "metadata": {"name": "n", "uid": "u",
            "finalizers": ["a/b"], "labels": {"a": "1"}}, "host": "a:1"});
        let after = json!({"apiVersion": "e.x/v2", "kind": "K", "metadata": {"name": "n", "uid": "u",
            "labels": {"a": "2"}}, "port": 1});
        let accepted = accept(&before, after.clone(), "e.x/v2").unwrap();
        assert_eq!(accepted["metadata"], json!({"name": "n", "uid": "u", "finalizers": ["a/b"], "labels": {"a": "2"}}));
        assert_eq!((&accepted["port"], &accepted["host"]), (&json!(1), &Value::Null));
        for (pointer, value, why) in [
            ("/metadata/uid", json!("v"), "must have the same UID: u != v"),
            ("/apiVersion", json!("e.x/v1"), "invalid groupVersion (expected e.x/v2, received e.x/v1)"),
            ("/metadata", json!(null), "missing metadata in converted object"),
            ("/metadata/labels/a", json!(1), "metadata.labels must be a map of strings"),
        ] {
            let mut wrong = after.clone();
            *wrong.pointer_mut(pointer).unwrap() = value;
            assert_eq!(accept(&before, wrong, "e.x/v2").unwrap_err(), why);
        }
    }
}
