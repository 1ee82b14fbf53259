//! Values that readers get in another form than the stored one. Log, snapshots, history and the engine hold only the stored form.

use std::sync::Arc;

use bytes::Bytes;

use crate::store::{Store, StoreError};
use crate::types::{Event, KeyValue, prefix_end};

/// Turns a stored value into the one that readers get, or says why it cannot. May read keys outside its own prefix.
pub type Decode = Box<dyn Fn(&Store, &KeyValue) -> Result<Bytes, String> + Send + Sync>;

pub(crate) struct Decoder {
    prefix: &'static [u8],
    end: Bytes,
    decode: Decode,
}

impl Store {
    /// Passes values under `prefix` through `decode` in gets, ranges and watches of all handles. Transactions compare and return the
    /// stored form, and watch indexes see it. Only the first call counts.
    pub fn set_decoder(&self, prefix: &'static [u8], decode: Decode) {
        self.shared.decoder.get_or_init(|| Decoder { prefix, end: prefix_end(prefix), decode });
    }

    /// Whether `start..end` may hold values to decode, so that other ranges pay nothing per row.
    pub(crate) fn decodes(&self, start: &[u8], end: &[u8]) -> bool {
        self.shared
            .decoder
            .get()
            .is_some_and(|decoder| start < &decoder.end[..] && (end.is_empty() || end > decoder.prefix))
    }

    /// Turns a stored row into the one that readers get.
    pub fn decode(&self, kv: &mut KeyValue) -> Result<(), StoreError> {
        if let Some(decoder) = self.shared.decoder.get()
            && kv.key.starts_with(decoder.prefix)
            && !kv.value.is_empty()
        {
            let failed = |why| StoreError::Undecodable { key: String::from_utf8_lossy(&kv.key).into_owned(), why };
            kv.value = (decoder.decode)(self, kv).map_err(failed)?;
        }
        Ok(())
    }

    pub(crate) fn decode_event(&self, event: &mut Arc<Event>) -> Result<(), StoreError> {
        let (mut kv, mut prev) = (event.kv.clone(), event.prev.clone());
        std::iter::once(&mut kv).chain(&mut prev).try_for_each(|kv| self.decode(kv))?;
        *event = Arc::new(Event::new(event.kind, kv, prev));
        Ok(())
    }
}
