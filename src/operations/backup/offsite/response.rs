//! The rules of S3 for responses, where `object_store` does not apply them.

use http::StatusCode;
use object_store::path::Path as ObjectPath;

/// Characters of a field of an error document that are shown.
const MAX_MESSAGE: usize = 300;
/// Error codes that call for a retry, whatever their HTTP status.
const TRANSIENT: [&str; 5] = ["InternalError", "OperationAborted", "RequestTimeout", "ServiceUnavailable", "SlowDown"];

/// The text of the first element with this name.
pub(super) fn field<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    document.split_once(&format!("<{name}>"))?.1.split('<').next()
}

/// The status by which `object_store` decides about a retry, and the text to show: only code and message, because other fields may
/// quote the request, including the session token.
pub(super) fn failure(status: StatusCode, document: &str) -> (StatusCode, String) {
    let code = field(document, "Code").unwrap_or_default();
    let shown = |name| Some(field(document, name)?.chars().take(MAX_MESSAGE).collect::<String>());
    let fields: Vec<String> = ["Code", "Message", "Endpoint"].into_iter().filter_map(shown).collect();
    let text = match status {
        StatusCode::RANGE_NOT_SATISFIABLE => "the object is empty or truncated".to_owned(),
        _ if fields.is_empty() => "the response is not an S3 error document".to_owned(),
        _ => fields.join(": "),
    };
    let remedy = match code {
        "AccessDenied" => " (check the key's permissions; a policy that enforces encryption needs snapshot-s3-sse)",
        "ExpiredToken" | "TokenRefreshRequired" => " (renew the session token, or use a key that does not expire)",
        "InvalidObjectState" => " (the copy is archived: retrieve it with `aws s3api restore-object` first)",
        "RequestTimeTooSkewed" => " (set the clock of this machine)",
        _ if status.is_redirection() => " (a redirect: correct snapshot-s3-endpoint and snapshot-s3-region)",
        _ => "",
    };
    let status = match status {
        _ if TRANSIENT.contains(&code) && !status.is_server_error() => StatusCode::SERVICE_UNAVAILABLE,
        // `object_store` discards the text of these.
        _ if status.is_success() || status.is_redirection() => StatusCode::BAD_REQUEST,
        _ => status,
    };
    (status, text + remedy)
}

/// A page of a listing, reduced to what `object_store` can parse: it fails on any key or folder with an empty segment or a control
/// character, which other programs may have stored. `None` for a document that it would mistake for the last page.
pub(super) fn listing(document: &str) -> Option<String> {
    let token = field(document, "NextContinuationToken").unwrap_or_default();
    let is_truncated = field(document, "IsTruncated") == Some("true");
    if !document.contains("</ListBucketResult>") || is_truncated && token.is_empty() {
        return None;
    }
    let is_valid = |key: &str| ObjectPath::parse(key).is_ok() && !key.split("&#").skip(1).any(is_control_reference);
    let objects = document.split("<Contents>").skip(1).filter_map(|rest| Some(rest.split_once("</Contents>")?.0));
    let objects = objects.filter(|object| field(object, "Key").is_some_and(is_valid));
    let objects: String = objects.flat_map(|object| ["<Contents>", object, "</Contents>"]).collect();
    let folders = document.split("<CommonPrefixes>").skip(1).filter_map(|rest| field(rest, "Prefix"));
    let folders = folders.filter(|folder| is_valid(folder));
    let folders: String =
        folders.flat_map(|it| ["<CommonPrefixes><Prefix>", it, "</Prefix></CommonPrefixes>"]).collect();
    Some(format!(
        "<ListBucketResult>{objects}{folders}<NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
    ))
}

/// `text` follows the `&#` of an XML character reference.
fn is_control_reference(text: &str) -> bool {
    let digits = text.split(';').next().unwrap_or_default();
    let code = digits.strip_prefix('x').map_or_else(|| digits.parse(), |hex| u8::from_str_radix(hex, 16));
    code.is_ok_and(|code| code.is_ascii_control())
}
