//! `/statusz` and `/flagz` (KEP-4827, KEP-4828): text for people, or an object of `config.k8s.io` for a client that names its kind.

use crate::routing::call::add_warnings;
use crate::routing::negotiate::{self, Format, JSON, YAML};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apimachinery::statusz::{Statusz, heading};
use coracle_http::server::respond;
use coracle_schema::yaml;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::OnceLock;

const COMPONENT: &str = "apiserver";
const GROUP: &str = "config.k8s.io";
const STATUSZ: &str = "/statusz";
const FLAGZ: &str = "/flagz";
const TEXT: &str = "text/plain";
/// The other pages for operators.
const LISTED: &[&str] = &[FLAGZ, "/healthz", "/livez", "/metrics", "/readyz", "/version"];

/// What the pages show of this server.
pub struct Pages {
    started: Timestamp,
    flags: OnceLock<BTreeMap<String, String>>,
}

/// One page in both forms.
struct Page {
    kind: &'static str,
    text: String,
    object: Value,
}

impl Default for Pages {
    fn default() -> Pages {
        Pages { started: Timestamp::now(), flags: OnceLock::new() }
    }
}

/// The paths of all pages.
pub const PATHS: [&str; 2] = [FLAGZ, STATUSZ];

impl Pages {
    /// Sets what `/flagz` shows to roles for monitoring, so it must hold no secret. Only the first call counts.
    pub fn set_flags(&self, flags: BTreeMap<String, String>) {
        let _ = self.flags.set(flags);
    }

    /// Answers one of [`PATHS`].
    ///
    /// # Errors
    /// 406 when the client accepts neither form.
    pub fn answer(&self, path: &str, headers: &HeaderMap) -> Result<Response<Body>, Status> {
        let page = if path == FLAGZ { self.flagz() } else { self.statusz() };
        page.respond(headers)
    }

    fn flagz(&self) -> Page {
        let flags = self.flags.get().cloned().unwrap_or_default();
        let lines: Vec<String> = flags.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        Page { kind: "Flagz", text: heading(COMPONENT, "flagz") + &lines.concat(), object: json!({ "flags": flags }) }
    }

    fn statusz(&self) -> Page {
        let (statusz, now) = (Statusz { component: COMPONENT, started: self.started, paths: LISTED }, Timestamp::now());
        Page { kind: "Statusz", text: statusz.text(now), object: statusz.object(now) }
    }
}

impl Page {
    fn respond(self, headers: &HeaderMap) -> Result<Response<Body>, Status> {
        for clause in negotiate::clauses(headers) {
            let (kind, version) = (clause.parameter("as"), clause.parameter("v"));
            if kind.is_empty() && matches!(clause.media_type, TEXT | "text/*" | "*/*") {
                return Ok(respond(StatusCode::OK, "text/plain; charset=utf-8", self.text.into()));
            }
            if let Some(format @ (Format::Json | Format::Yaml)) = clause.format()
                && (kind, clause.parameter("g")) == (self.kind, GROUP)
                && matches!(version, "v1beta1" | "v1alpha1")
            {
                return self.structured(format, version);
            }
        }
        Err(Status::view_not_acceptable(&[JSON, YAML, TEXT]))
    }

    fn structured(self, format: Format, version: &str) -> Result<Response<Body>, Status> {
        let Page { kind, mut object, .. } = self;
        object["kind"] = json!(kind);
        object["apiVersion"] = json!(format!("{GROUP}/{version}"));
        object["metadata"] = json!({ "name": COMPONENT });
        let body = if format == Format::Yaml { yaml::to_string(&object) } else { format!("{object}\n") };
        let mut response = respond(StatusCode::OK, format.media_type(), body.into());
        let media_type = format!("{};g={GROUP};v={version};as={kind}", format.media_type());
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::try_from(media_type).map_err(Status::internal)?);
        if version == "v1alpha1" {
            let name = kind.to_lowercase();
            let warning = format!("This version of the {name} endpoint is deprecated. Please use a newer version.");
            add_warnings(&mut response, &[warning]);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[tokio::test]
    async fn statusz_is_text_unless_its_kind_is_named() {
        let h = Harness::new();
        assert!(h.get(STATUSZ).await.1.as_str().unwrap().starts_with("\napiserver statusz\n"));
        assert_eq!(h.send("GET", STATUSZ, &[("accept", JSON)], Value::Null).await.0, 406);
        let accept = [("accept", "application/json;v=v1beta1;g=config.k8s.io;as=Statusz")];
        let (_, page) = h.send("GET", STATUSZ, &accept, Value::Null).await;
        assert_eq!(page["metadata"]["name"], COMPONENT, "{page}");
    }

    #[tokio::test]
    async fn flagz_shows_the_flags_in_both_forms() {
        let h = Harness::new();
        h.server.pages().set_flags(BTreeMap::from([("max-pods".to_owned(), "9".to_owned())]));
        assert!(h.get(FLAGZ).await.1.as_str().unwrap().ends_with("\nmax-pods=9\n"));
        let accept = [("accept", "application/json;v=v1beta1;g=config.k8s.io;as=Flagz")];
        assert_eq!(h.send("GET", FLAGZ, &accept, Value::Null).await.1["flags"], json!({"max-pods": "9"}));
    }
}
