//! Traefik's Middlewares `buffering`, `compress` and `errors`. Errors are messages for users.

use std::ops::RangeInclusive;

use super::annotations::Findings;
use super::options::{Buffering, Compress, Errors};
use super::steps::{header_names, status};
use super::transport::{self, Wanted};
use crate::builder::Builder;
use crate::filter::{Compression, Encoding, ErrorPages, Filter};
use crate::message::Message;
use crate::objects::Kind;
use crate::resolve::{self, PortRef};
use crate::table::{Name, Timeouts};

const DEFAULT_MIN_SIZE: u64 = 1024;
/// Each copies the request's URL into the target of an error page.
const URLS_MAX: usize = 4;

pub(super) fn buffering(spec: &Buffering) -> Vec<Filter> {
    let filters = [
        spec.max_request.0.map(Filter::BodyLimit),
        Some(Filter::Buffer),
        spec.max_response.0.map(Filter::ResponseLimit),
    ];
    filters.into_iter().flatten().collect()
}

pub(super) fn compress(spec: &Compress<'_>, skipped: &mut Vec<String>) -> Result<Filter, String> {
    if !spec.included.is_empty() && !spec.excluded.is_empty() {
        return Err("set either includedContentTypes or excludedContentTypes".to_owned());
    }
    let names = spec.encodings.as_deref().unwrap_or(&["gzip", "zstd"]);
    if names.is_empty() || !(matches!(spec.default, "" | "br") || names.contains(&spec.default)) {
        return Err("encodings must have a member, and list defaultEncoding".to_owned());
    }
    let mut encodings = Vec::new();
    for name in names {
        match [Encoding::Gzip, Encoding::Zstd].into_iter().find(|known| known.name() == *name) {
            Some(encoding) if !encodings.contains(&encoding) => encodings.push(encoding),
            None if *name != "br" => return Err(format!("encoding \"{name:.100}\" must be gzip, br or zstd")),
            _ => {}
        }
    }
    skipped.extend((names.contains(&"br") || spec.default == "br").then(|| "encodings: br".to_owned()));
    let types = |list: &[&str]| list.iter().filter_map(|it| Some(it.split(';').next()?.trim().to_owned())).collect();
    Ok(Filter::Compress(Box::new(Compression {
        default: encodings.iter().copied().find(|encoding| encoding.name() == spec.default),
        encodings,
        included: types(&spec.included),
        excluded: types(&spec.excluded),
        min_size: spec.min_size.0.unwrap_or(DEFAULT_MIN_SIZE),
    })))
}

pub(super) fn page_service(spec: &Errors<'_>, namespace: &str) -> Name {
    Name::new(spec.service.namespace.filter(|it| !it.is_empty()).unwrap_or(namespace), spec.service.name)
}

pub(super) fn errors(
    builder: &mut Builder<'_>,
    namespace: &str,
    spec: &Errors<'_>,
    findings: &mut Findings,
) -> Result<Filter, Message> {
    let (service, written, mut timeouts) = (&page_service(spec, namespace), &spec.service, Timeouts::default());
    if service.namespace != namespace && !builder.objects.cluster().allow_cross_namespace {
        return Err(format!(
            "Service {service} of another namespace needs providers.kubernetesCRD.allowCrossNamespace"
        )
        .into());
    }
    if spec.query.matches("{url}").count() > URLS_MAX {
        return Err(format!("query can have {{url}} at most {URLS_MAX} times").into());
    }
    let port = written
        .port
        .and_then(|port| resolve::port_number(port).map(PortRef::Number).or(port.as_str().map(PortRef::Name)));
    let wanted = Wanted {
        namespace,
        service,
        port: port.ok_or("service.port must be a number or a name")?,
        scheme: written.scheme,
        transport: written.transport,
        kind: Kind::ServersTransport,
        pass_host: written.pass_host.unwrap_or(true),
    };
    let (backend, mut rewrites) = (transport::backend(builder, &wanted, &mut timeouts, findings)?, Vec::new());
    for (from, to) in spec.rewrites.into_iter().flatten() {
        rewrites.push((range(from)?, status("statusRewrites", to.as_u64().unwrap_or_default())?));
    }
    Ok(Filter::ErrorPages(Box::new(ErrorPages {
        statuses: spec.statuses.iter().map(|text| range(text)).collect::<Result<_, _>>()?,
        rewrites,
        route_headers: Vec::new(),
        backend,
        timeouts,
        query: format!("/{}", spec.query.strip_prefix('/').unwrap_or(spec.query)),
        request_headers: spec
            .request_headers
            .as_ref()
            .map(|names| header_names("errorRequestHeaders", names))
            .transpose()?,
    })))
}

pub(super) fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().and_then(|first| Ok(first..=last.parse()?));
    range.map_err(|_| format!("status \"{text:.100}\" must be a number or a range such as 500-599"))
}
