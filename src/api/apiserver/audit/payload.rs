//! Copies of bodies for events. The bytes are shared with the request, never copied; they are read when an event is written.

use crate::encoding::codec::{self, BODY_MAX};
use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use http::{HeaderMap, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    Yaml,
    Protobuf,
}

/// What passed of a body, up to [`BODY_MAX`] bytes.
#[derive(Clone, Debug)]
pub struct Payload {
    format: Format,
    pieces: Vec<Bytes>,
    length: usize,
    is_cut: bool,
}

/// What events take from an object's metadata.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Metadata {
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
}

#[derive(Deserialize)]
struct Head {
    metadata: Option<Metadata>,
}

impl Payload {
    /// An empty one for a body with these headers; none when it is no object.
    fn new(headers: &HeaderMap) -> Option<Payload> {
        let media_type = headers.get(header::CONTENT_TYPE).map_or("json", |value| value.to_str().unwrap_or_default());
        let media_type = media_type.split(';').next().unwrap_or_default();
        let format = match media_type {
            text if text.ends_with("protobuf") => Format::Protobuf,
            text if text.ends_with("yaml") => Format::Yaml,
            text if text.ends_with("json") => Format::Json,
            _ => return None,
        };
        Some(Payload { format, pieces: Vec::new(), length: 0, is_cut: false })
    }

    /// All of an answer that is there at once.
    pub fn whole(headers: &HeaderMap, bytes: Bytes) -> Option<Payload> {
        let mut payload = Payload::new(headers)?;
        payload.push(&bytes);
        Some(payload)
    }

    fn push(&mut self, piece: &Bytes) {
        if self.length + piece.len() > BODY_MAX {
            (self.pieces, self.length, self.is_cut) = (Vec::new(), 0, true);
        }
        if !self.is_cut {
            self.length += piece.len();
            self.pieces.push(piece.clone());
        }
    }

    pub fn size(&self) -> usize {
        self.length
    }

    /// Whether it was too large to be kept.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    fn bytes(&self) -> Bytes {
        match self.pieces.as_slice() {
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }

    fn read<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        let bytes = self.bytes();
        match self.format {
            Format::Protobuf => serde_json::from_value(codec::from_protobuf(&bytes)?).ok(),
            // Most of what is sent as YAML is JSON. The rest is read as the API reads it, which refuses what takes too long.
            Format::Yaml if !bytes.starts_with(b"{") => {
                serde_json::from_value(coracle_schema::decode::configuration(&bytes).ok()?.0).ok()
            }
            Format::Json | Format::Yaml => coracle_schema::lossy::from_slice(&bytes).ok(),
        }
    }

    /// The object; none when the body is not whole or does not decode.
    pub fn to_value(&self, omit_managed_fields: bool) -> Option<Value> {
        let mut object: Value = self.read().filter(|value: &Value| !value.is_null())?;
        if omit_managed_fields {
            remove_managed_fields(&mut object);
            for item in object.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
                remove_managed_fields(item);
            }
            for row in object.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
                row.get_mut("object").into_iter().for_each(remove_managed_fields);
            }
        }
        Some(object)
    }

    pub fn metadata(&self) -> Option<Metadata> {
        self.read::<Head>()?.metadata
    }

    /// The fields of a `metav1.Status`; none when it is any other object.
    pub fn status(&self) -> Option<Map<String, Value>> {
        match self.read()? {
            Value::Object(fields) if fields.get("kind").is_some_and(|kind| kind == "Status") => Some(fields),
            _ => None,
        }
    }

    #[cfg(test)]
    pub fn json(text: &str) -> Payload {
        Payload::whole(&HeaderMap::new(), Bytes::copy_from_slice(text.as_bytes())).unwrap()
    }
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// The copy of a body that is still on its way.
pub type Recording = Arc<Mutex<Payload>>;

/// A body that passes through; `guard` is dropped with it.
pub struct Recorded<G> {
    body: Body,
    recording: Option<Recording>,
    _guard: G,
}

/// Wraps a body so that what passes is kept when `keep` says so and it is an object's.
pub fn record<G: Send + Unpin + 'static>(
    body: Body,
    headers: &HeaderMap,
    keep: bool,
    guard: G,
) -> (Body, Option<Recording>) {
    let recording = Payload::new(headers).filter(|_| keep).map(|payload| Arc::new(Mutex::new(payload)));
    (Body::new(Recorded { body, recording: recording.clone(), _guard: guard }), recording)
}

impl<G: Unpin> HttpBody for Recorded<G> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let (Poll::Ready(Some(Ok(frame))), Some(recording)) = (&polled, &self.recording)
            && let Some(data) = frame.data_ref()
        {
            recording.lock().push(data);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unpaired_surrogate_does_not_hide_a_request() {
        let payload = Payload::json(r#"{"\ud800": 1, "metadata": {"name": "a"}, "data": {"b": "\ud800"}}"#);
        assert_eq!(payload.metadata().unwrap().name.as_deref(), Some("a"));
        assert_eq!(payload.to_value(false).unwrap()["data"]["b"], "\u{fffd}");
    }
}
