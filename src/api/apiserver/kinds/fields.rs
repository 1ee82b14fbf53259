//! Which fields of a kind a field selector may name, and what they read as.

use super::resources::Resource;
use coracle_apimachinery::field_selector::FieldSelector;

/// Checks the fields against what the kind allows, and maps old names to new ones.
///
/// # Errors
/// Upstream's text for the field that is not allowed.
pub fn for_resource(mut selector: FieldSelector, resource: &Resource) -> Result<FieldSelector, String> {
    for term in selector.terms_mut() {
        let field = term.field.as_str();
        if matches!(field, "metadata.name" | "metadata.namespace") {
            continue;
        }
        if field == "spec.host" && resource.plural == "pods" {
            term.field = "spec.nodeName".to_owned();
        } else if !resource.fields.iter().any(|f| f == field) {
            return Err(refusal(resource, field));
        }
    }
    Ok(selector)
}

fn refusal(resource: &Resource, field: &str) -> String {
    match (&*resource.group, &*resource.kind) {
        ("batch", "Job") => format!("field label \"{field}\" not supported for Job"),
        ("resource.k8s.io", kind @ "ResourceSlice") => {
            let version = &resource.storage_version;
            format!("field label not supported for {}/{version}, Kind={kind}: {field}", resource.group)
        }
        _ if resource.fields.is_empty() && resource.definition().is_none() => {
            format!("\"{field}\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
        }
        _ => format!("field label not supported: {field}"),
    }
}

/// What a field reads as when the object does not have it: Go's zero value of its type.
pub fn zero(field: &str) -> &'static str {
    match field {
        "spec.unschedulable" | "spec.hostNetwork" => "false",
        "status.successful" | "status.replicas" => "0",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::RESOURCES;

    #[test]
    fn fields_of_a_kind() {
        let find = |plural: &str| RESOURCES.iter().find(|r| r.plural == plural).unwrap().clone();
        let parse = |text: &str, plural: &str| for_resource(FieldSelector::parse(text).unwrap(), &find(plural));
        assert!(parse("spec.nodeName=n", "pods").is_ok());
        assert_eq!(parse("spec.x=n", "pods").unwrap_err(), "field label not supported: spec.x");
        assert_eq!(
            parse("data=n", "configmaps").unwrap_err(),
            r#""data" is not a known field selector: only "metadata.name", "metadata.namespace""#
        );
    }
}
