//! The `Impersonate-*` headers of a request.

use std::collections::BTreeMap;

use coracle_apimachinery::field::quote;
use coracle_apimachinery::percent;
use coracle_apimachinery::status::Status;
use http::HeaderMap;

use crate::UserInfo;

pub(super) const USER: &str = "impersonate-user";
pub(super) const GROUP: &str = "impersonate-group";
pub(super) const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";

/// Removes the headers and returns the user that they name, exactly as sent.
///
/// # Errors
/// 400 for a malformed header, and for attributes without a user name.
pub fn take_headers(headers: &mut HeaderMap) -> Result<Option<UserInfo>, Status> {
    let names: Vec<http::HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    let mut wanted = UserInfo::default();
    for name in names {
        let mut values = Vec::new();
        for value in headers.get_all(&name) {
            let text = std::str::from_utf8(value.as_bytes())
                .map_err(|_| Status::bad_request(format!("the header {name} is not UTF-8")))?;
            values.push(text.to_owned());
        }
        headers.remove(&name);
        match name.as_str() {
            USER => wanted.name = values.into_iter().next().unwrap_or_default(),
            GROUP => wanted.groups.append(&mut values),
            UID => wanted.uid = values.into_iter().next().unwrap_or_default(),
            other => match other.strip_prefix(EXTRA) {
                Some(key) => wanted.extra.entry(unescape(key)).or_default().append(&mut values),
                None => return Err(Status::bad_request(format!("unknown impersonation header {name}"))),
            },
        }
    }
    if !wanted.name.is_empty() {
        return Ok(Some(wanted));
    }
    if has_only_name(&wanted) {
        return Ok(None);
    }
    let (uid, groups, extra) = (quote(&wanted.uid), go_list(&wanted.groups), go_map(&wanted.extra));
    Err(Status::bad_request(format!(
        "requested &user.DefaultInfo{{Name:\"\", UID:{uid}, Groups:{groups}, Extra:{extra}}} without impersonating a user name"
    )))
}

pub(super) fn has_only_name(user: &UserInfo) -> bool {
    user.uid.is_empty() && user.groups.is_empty() && user.extra.is_empty()
}

/// Decodes `%xx`; text that is not well encoded stays as it is.
fn unescape(text: &str) -> String {
    percent::decode(text).as_deref().unwrap_or(text).to_owned()
}

fn go_list(values: &[String]) -> String {
    go_literal("[]string", values.iter().map(|value| quote(value)).collect())
}

fn go_map(map: &BTreeMap<String, Vec<String>>) -> String {
    let entries = map.iter().map(|(key, values)| format!("{}:{}", quote(key), go_list(values)));
    go_literal("map[string][]string", entries.collect())
}

fn go_literal(go_type: &str, items: Vec<String>) -> String {
    if items.is_empty() { format!("{go_type}(nil)") } else { format!("{go_type}{{{}}}", items.join(", ")) }
}
