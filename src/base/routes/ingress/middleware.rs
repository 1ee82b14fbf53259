//! Finds the Middlewares that an Ingress names, and flattens their chains.

use coracle_apimachinery::ordering::Order;
use serde_json::Value;

use super::annotations::{TRAEFIK, list};
use super::credentials::{has_secret_header, is_secret_middleware};
use super::options::Options;
use super::spec::Ingress;
use crate::decode::Reader;
use crate::filter::Filter;
use crate::incremental::inputs::Input;
use crate::message::Message;
use crate::objects::{Kind, Objects, annotation};
use crate::table::Name;
use crate::traefik_kinds::normalize;
use crate::withheld;

/// Middlewares of one Ingress, chains included. It also ends a chain that contains itself.
pub(super) const STEPS_MAX: usize = 32;
/// Bytes of a Middleware's `spec`.
const SIZE_MAX: usize = 64 * 1024;
/// Of two with the same name, the first applies.
const KINDS: [Kind; 2] = [Kind::Middleware, Kind::LegacyMiddleware];
const PROVIDER: &str = "@kubernetescrd";
/// The other namespaces whose routes may use a Middleware. Without it all may, as under Traefik, unless it [`holds_credential`].
pub const SHARE_ANNOTATION: &str = "coracle.io/share-with";

/// One Middleware.
pub(super) struct Middleware<'a> {
    pub name: &'a Name,
    /// The name of its type.
    pub kind: &'a str,
    pub options: Options<'a>,
    /// The fields that `options` lacks.
    pub unknown: Vec<(&'a str, &'a Value)>,
    /// Bytes of its `spec` as JSON.
    pub size: usize,
    /// The [mark](withheld::mark) for its routes, if its `spec` may hold a credential.
    pub mark: Option<Filter>,
    pub objects: &'a Objects,
}

/// A Middleware before it is checked.
struct Stored<'a> {
    name: &'a Name,
    spec: &'a Value,
    size: usize,
    shared_with: Option<&'a str>,
    mark: Option<Filter>,
}

/// All Middlewares by Traefik's identifier, `NAMESPACE-NAME`, which several can share.
pub(super) struct Middlewares<'a>(pub &'a Objects);

impl<'a> Middlewares<'a> {
    /// The Middlewares of an Ingress in their order, without the chains themselves. The error is a message for users.
    pub(super) fn of(&self, ingress: &Ingress<'_>) -> Result<Vec<Middleware<'a>>, Message> {
        let references = annotation(ingress.object, &format!("{TRAEFIK}router.middlewares")).unwrap_or_default();
        let (mut steps, mut visited) = (Vec::new(), 0);
        for reference in list(references) {
            self.expand(
                ingress.namespace(),
                self.by_reference(ingress.namespace(), reference)?,
                &mut steps,
                &mut visited,
            )?;
        }
        Ok(steps)
    }

    /// The steps of the Middleware with this name. The error is a message for users.
    pub(super) fn named(&self, name: &Name) -> Result<Vec<Middleware<'a>>, Message> {
        let found = self.get(name);
        let mut steps = Vec::new();
        self.expand(&name.namespace, found.ok_or_else(|| missing(name))?, &mut steps, &mut 0)?;
        Ok(steps)
    }

    /// The steps of an IngressRoute's references, each a name and maybe a namespace. The error is a message for users.
    pub(super) fn linked(&self, user: &str, links: &[(&str, Option<&str>)]) -> Result<Vec<Middleware<'a>>, Message> {
        let (mut steps, mut visited) = (Vec::new(), 0);
        for (name, namespace) in links {
            let found = if name.contains('@') {
                self.by_reference(user, name)?
            } else {
                let name = Name::new(namespace.unwrap_or(user), name);
                self.get(&name).ok_or_else(|| missing(&name))?
            };
            self.expand(user, found, &mut steps, &mut visited)?;
        }
        Ok(steps)
    }

    fn expand(
        &self,
        user: &str,
        middleware: Stored<'a>,
        steps: &mut Vec<Middleware<'a>>,
        visited: &mut usize,
    ) -> Result<(), Message> {
        let Stored { name, spec, size, shared_with, mark } = middleware;
        let fault = |text| Message::about(Kind::Middleware, name, text);
        if user != name.namespace && shared_with.is_some_and(|all| !list(all).any(|one| one == user || one == "*")) {
            return Err(fault(format!(
                "the annotation {SHARE_ANNOTATION} of Middleware {name} does not list namespace {user}"
            )));
        }
        *visited += 1;
        if *visited > STEPS_MAX {
            return Err(fault(format!(
                "more than {STEPS_MAX} Middlewares apply, or the chain with {name} contains itself"
            )));
        }
        if size > SIZE_MAX {
            return Err(fault(format!("Middleware {name} is larger than {} KiB", SIZE_MAX / 1024)));
        }
        let Some((kind, value)) = spec.as_object().filter(|types| types.len() == 1).into_iter().flatten().next() else {
            return Err(fault(format!(
                "Middleware {name} must have exactly one type in its spec; combine several with a chain"
            )));
        };
        let mut reader = Reader::default();
        let options = Options::decode(kind, value, &mut reader).ok_or_else(|| "must be an object".to_owned());
        let options =
            reader.error.map_or(options, Err).map_err(|error| fault(format!("Middleware {name}: {kind}: {error}")))?;
        let is_private = user != name.namespace && shared_with.is_none() && !self.0.cluster().allow_cross_namespace;
        if is_private && has_credential(&options) {
            return Err(fault(format!(
                "Middleware {name} has request headers or a client certificate, which may be secret; \
                 to let this namespace use it, annotate it with {SHARE_ANNOTATION}={user}"
            )));
        }
        let Options::Chain(chain) = &options else {
            steps.push(Middleware { name, kind, options, unknown: reader.unknown, size, mark, objects: self.0 });
            return Ok(());
        };
        let links = chain.middlewares.as_ref();
        for link in links.ok_or_else(|| fault(format!("Middleware {name}: chain.middlewares must be a list")))? {
            let next = if link.name.contains('@') {
                self.by_reference(&name.namespace, link.name).map_err(|error| fault(error.text))?
            } else {
                let wanted = Name::new(link.namespace.unwrap_or(&name.namespace), link.name);
                let found = self.get(&wanted);
                found.ok_or_else(|| fault(format!("Middleware {wanted} in the chain {name} does not exist")))?
            };
            let is_foreign =
                next.name.namespace != name.namespace && next.shared_with.is_none() && !link.name.contains('@');
            if is_foreign && !self.0.cluster().allow_cross_namespace {
                return Err(fault(format!(
                    "the chain {name} needs allowCrossNamespace, or {SHARE_ANNOTATION} on {}",
                    next.name
                )));
            }
            self.expand(user, next, steps, visited)?;
        }
        Ok(())
    }

    /// `a-b-c` can be `a/b-c` or `a-b/c`. One in `namespace` wins, so that no other namespace can replace it.
    fn by_reference(&self, namespace: &str, reference: &str) -> Result<Stored<'a>, Message> {
        let Some(id) = reference.strip_suffix(PROVIDER) else {
            return Err(format!("middleware \"{reference:.100}\" must be written as NAMESPACE-NAME{PROVIDER}").into());
        };
        let mut candidates: Vec<&Name> =
            self.0.lookup(Input::Traefik(Kind::Middleware, &normalize(id))).into_iter().map(|it| &it.name).collect();
        candidates.order_by(Ord::cmp);
        candidates.dedup();
        let found = match (candidates.iter().find(|it| it.namespace == namespace), &candidates[..]) {
            (Some(name), _) | (None, [name]) => self.get(name),
            (None, []) => None,
            (None, [first, second, ..]) => {
                return Err(format!("middleware {reference} can be {first} or {second}; rename one").into());
            }
        };
        found.ok_or_else(|| {
            let text = format!("Middleware {reference:.100} does not exist; it is named as NAMESPACE-NAME{PROVIDER}");
            match id.strip_prefix(namespace).and_then(|rest| rest.strip_prefix('-')) {
                Some(name) => Message::about(Kind::Middleware, &Name::new(namespace, name), text),
                None => text.into(),
            }
        })
    }

    fn get(&self, name: &Name) -> Option<Stored<'a>> {
        let objects = self.0;
        KINDS.into_iter().find_map(|kind| {
            let (name, object) = objects.get_with_name(kind, name)?;
            let spec = &object["spec"];
            let (size, is_secret) =
                *objects.derived(kind, name, |_| (spec.to_string().len(), is_secret_middleware(spec)))?;
            let mark = is_secret.then(|| withheld::mark(kind, name, withheld::is_public_part(object)));
            Some(Stored { name, spec, size, shared_with: annotation(object, SHARE_ANNOTATION), mark })
        })
    }
}

/// Whether a route could learn or use a credential through the Middleware with this `spec`.
#[must_use]
pub fn holds_credential(spec: &Value) -> bool {
    let types = spec.as_object().into_iter().flatten();
    types.filter_map(|(kind, value)| Options::decode(kind, value, &mut Reader::default())).any(|it| has_credential(&it))
}

fn has_credential(options: &Options<'_>) -> bool {
    match options {
        Options::Headers(headers) => has_secret_header(headers.request),
        Options::ForwardAuth(auth) => !auth.tls.cert_secret.is_empty(),
        _ => false,
    }
}

fn missing(name: &Name) -> Message {
    Message::about(Kind::Middleware, name, format!("Middleware {name} does not exist"))
}
