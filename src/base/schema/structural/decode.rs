//! Bodies of custom resources: what the schema does not know goes, and metadata is what it is everywhere.

use serde::Deserializer;
use serde_json::Value;

use super::super::decode::json_type;
use super::super::typed::{self, Findings};
use super::super::{builtin, generic};
use super::{Structural, drop_nulls, plain_numbers, prune};

pub(super) const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Decodes an object; see [`typed::decode`].
pub(crate) fn decode<'de, D: Deserializer<'de>>(
    schema: &Structural,
    strict: bool,
    source: D,
) -> Result<(Value, Findings), D::Error> {
    let (mut value, duplicates) = generic::read(source)?;
    let mut findings = Findings { strict: duplicates, error: None };
    if !value.is_object() {
        let found = json_type(&value);
        findings.error =
            Some(format!("json: cannot unmarshal {found} into Go value of type map[string]interface {{}}"));
        return Ok((value, findings));
    }
    plain_numbers(&mut value);
    if let Some(metadata) = value.get_mut("metadata") {
        match decode_metadata(metadata.take(), strict) {
            Ok((decoded, unknown)) => {
                *metadata = decoded;
                findings.strict.extend(unknown);
            }
            Err(error) => findings.error = Some(error),
        }
    }
    let unknown = prune(schema, &mut value, true, strict);
    findings
        .strict
        .extend(unknown.iter().map(|path| format!("unknown field {}", coracle_apimachinery::field::quote(path))));
    if !strict {
        findings.strict.clear();
    }
    drop_nulls(schema, &mut value);
    Ok((value, findings))
}

/// Metadata in Go form, and the strict findings in it.
fn decode_metadata(metadata: Value, strict: bool) -> Result<(Value, Vec<String>), String> {
    let Some(id) = builtin().by_name(METADATA) else { return Ok((metadata, Vec::new())) };
    let metadata = if metadata.is_null() { Value::Object(Default::default()) } else { metadata };
    let (decoded, findings) = typed::decode(builtin(), id, strict, metadata).map_err(|error| error.to_string())?;
    let below = |text: String| text.replacen("field \"", "field \"metadata.", 1);
    match findings.error {
        Some(error) => Err(error),
        None => Ok((decoded, findings.strict.into_iter().map(below).collect())),
    }
}

/// Why the metadata of an embedded object does not decode as `ObjectMeta`, if it does not.
pub fn metadata_type_error(metadata: &Value) -> Option<String> {
    crate::typed::normalize(builtin(), builtin().by_name(METADATA)?, metadata.clone()).err()
}
