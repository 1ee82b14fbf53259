//! ClusterTrustBundles, and the projections that name them.

use std::collections::BTreeMap;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_common::pem;
use serde_json::Value;

use super::signer_name;
use crate::field::Field;
use crate::selector::label_selector;
use crate::{NameRule, Strategy};

/// Bytes of `spec.trustBundle`.
const SIZE_MAX: usize = 1 << 20;

/// ClusterTrustBundles.
pub static TRUST_BUNDLE: Strategy = Strategy {
    validate_create: |_, new| bundle(new, None),
    validate_update: |_, new, old| bundle(new, Some(old)),
    // The rest of the rule depends on the signer.
    names: NameRule::PathSegment,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

fn bundle(new: &Value, old: Option<&Value>) -> ErrorList {
    let (mut errors, root) = (ErrorList::new(), Field::new(new, ""));
    let (signer, text) = (root.get("spec.signerName"), root.get("spec.trustBundle"));
    for (name, is_prefix) in [(root.get("metadata.generateName"), true), (root.get("metadata.name"), false)] {
        if !name.is_empty() {
            errors.extend(name_faults(signer.text(), name.text(), is_prefix).into_iter().map(|why| name.invalid(why)));
        }
    }
    if !signer.is_empty() {
        errors.extend(signer_name(&signer));
    }
    // A later parser may refuse what is stored.
    if old.is_none_or(|old| old["spec"]["trustBundle"] != *text.value) {
        errors.extend(anchors(&text));
    }
    if old.is_some_and(|old| old["spec"]["signerName"] != *signer.value) {
        errors.push(FieldError::invalid(signer.to_string(), signer.text(), "field is immutable"));
    }
    errors
}

/// A name begins with that of its signer, so that whoever may attest for one signer cannot take the names of another.
fn name_faults(signer: &str, name: &str, is_prefix: bool) -> Vec<String> {
    let rule = if is_prefix { names::dns1123_subdomain_prefix } else { names::dns1123_subdomain };
    if signer.is_empty() {
        let why = "ClusterTrustBundle without signer name must not have \":\" in its name";
        return if name.contains(':') { vec![why.to_owned()] } else { rule(name) };
    }
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        Some(rest) => rule(rest),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
    }
}

fn anchors(text: &Field) -> ErrorList {
    if text.text().len() > SIZE_MAX {
        return ErrorList::from([FieldError::too_long(text.to_string(), SIZE_MAX)]);
    }
    let invalid = |why: String| FieldError::invalid(text.to_string(), "<value omitted>", why);
    let mut errors = ErrorList::new();
    let mut indices: BTreeMap<Vec<u8>, Vec<String>> = BTreeMap::new();
    for (index, block) in pem::api_blocks(text.text()).enumerate() {
        match anchor_fault(&block) {
            Some(fault) => errors.push(invalid(format!("entry {index} {fault}"))),
            None => indices.entry(block.der).or_default().push(index.to_string()),
        }
    }
    if !errors.is_empty() {
        return errors;
    }
    if indices.is_empty() {
        errors.push(invalid("at least one trust anchor must be provided".to_owned()));
    }
    let repeated = indices.values().filter(|same| same.len() > 1);
    errors.extend(repeated.map(|same| invalid(format!("duplicate trust anchor (indices [{}])", same.join(" ")))));
    errors
}

fn anchor_fault(block: &pem::Block<'_>) -> Option<String> {
    if block.label != pem::CERTIFICATE {
        return Some(format!("has bad block type: {}", block.label));
    }
    if block.has_headers {
        return Some("has PEM block headers".to_owned());
    }
    match super::parse_certificate(&block.der) {
        None => Some("does not parse as X.509".to_owned()),
        Some(certificate) => (!certificate.is_ca()).then(|| "does not have the CA bit set".to_owned()),
    }
}

/// A `clusterTrustBundle` source of a projected volume, except its path.
pub(crate) fn projection(source: &Field, errors: &mut ErrorList) {
    let (name, signer, selector) = (source.get("name"), source.get("signerName"), source.get("labelSelector"));
    match (name.is_set(), signer.is_set()) {
        (true, true) => errors.push(source.invalid("only one of name and signerName may be used")),
        (true, false) => {
            if name.is_empty() {
                errors.push(name.required("must be a valid object name"));
            }
            let implied = name.text().rsplit_once(':').map_or("", |(prefix, _)| prefix).replace(':', "/");
            let faults = name_faults(&implied, name.text(), false).into_iter();
            errors.extend(faults.map(|why| name.invalid(format!("not a valid clustertrustbundlename: {why}"))));
            if selector.is_set() {
                errors.push(selector.invalid("labelSelector must be unset if name is specified"));
            }
        }
        (false, true) => {
            if signer.is_empty() {
                errors.push(signer.required("must be a valid signer name"));
            }
            errors.extend(signer_name(&signer));
            errors.extend(label_selector(&selector));
        }
        (false, false) => errors.push(source.required("either name or signerName must be specified")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use coracle_auth::pki::ClusterKeys;
    use serde_json::json;

    use super::*;

    fn object(name: &str, signer: &str, text: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": text}})
    }

    fn details(new: &Value, old: Option<&Value>) -> Vec<String> {
        bundle(new, old).into_iter().map(|error| error.detail).collect()
    }

    #[test]
    fn a_bundle_holds_distinct_authorities_under_the_name_of_its_signer() {
        let keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        let ca = keys.server_ca.certificate_pem();
        assert!(details(&object("a.b:c:d", "a.b/c", &format!("comment\n{ca}")), None).is_empty());
        let (key, garbage) = (pem::encode("PRIVATE KEY", &[1]), pem::encode(pem::CERTIFICATE, &[1]));
        for (new, why) in [
            (object("a:b", "", ca), "ClusterTrustBundle without signer name must not have \":\" in its name"),
            (object("d", "a.b/c", ca), "ClusterTrustBundle for signerName a.b/c must be named with prefix a.b:c:"),
            (object("d", "", "text"), "at least one trust anchor must be provided"),
            (object("d", "", &format!("  {ca}")), "at least one trust anchor must be provided"),
            (object("d", "", &ca.repeat(2)), "duplicate trust anchor (indices [0 1])"),
            (object("d", "", &format!("{ca}{key}")), "entry 1 has bad block type: PRIVATE KEY"),
            (object("d", "", &garbage), "entry 0 does not parse as X.509"),
        ] {
            assert_eq!(details(&new, None), [why]);
        }
        let stored = object("d", "", &garbage);
        assert!(details(&stored, Some(&stored)).is_empty());
        assert_eq!(details(&stored, Some(&object("d", "a.b/c", &garbage))), ["field is immutable"]);
    }
}
