//! Finds the Middlewares that an Ingress names, and flattens their chains.

use std::collections::BTreeMap;

use coracle_apimachinery::json::text;
use serde_json::Value;

use super::annotations::{TRAEFIK, list};
use super::spec::Ingress;
use crate::objects::{Kind, Objects, annotation};
use crate::table::Name;

/// Middlewares of one Ingress, chains included. It also ends a chain that contains itself.
pub(super) const STEPS_MAX: usize = 32;
/// Bytes of a Middleware's `spec`.
const SIZE_MAX: usize = 64 * 1024;
const PROVIDER: &str = "@kubernetescrd";

/// One Middleware.
pub(super) struct Middleware<'a> {
    pub name: &'a Name,
    pub spec: &'a Value,
    /// Bytes of `spec` as JSON.
    pub size: usize,
}

/// All Middlewares by Traefik's identifier, `NAMESPACE-NAME`, which several can share.
pub(super) struct Middlewares<'a>(BTreeMap<String, Vec<Middleware<'a>>>);

impl<'a> Middlewares<'a> {
    pub(super) fn index(objects: &'a Objects) -> Self {
        let legacy =
            objects.all(Kind::LegacyMiddleware).filter(|(name, _)| objects.get(Kind::Middleware, name).is_none());
        let mut index = BTreeMap::<_, Vec<_>>::new();
        for (name, object) in objects.all(Kind::Middleware).chain(legacy) {
            let spec = &object["spec"];
            index.entry(identifier(name)).or_default().push(Middleware { name, spec, size: spec.to_string().len() });
        }
        Self(index)
    }

    /// The Middlewares of an Ingress in their order, without the chains themselves. The error is a message for users.
    pub(super) fn of(&self, ingress: &Ingress<'_>) -> Result<Vec<&Middleware<'a>>, String> {
        let references = annotation(ingress.object, &format!("{TRAEFIK}router.middlewares")).unwrap_or_default();
        let (mut steps, mut visited) = (Vec::new(), 0);
        for reference in list(references) {
            self.expand(self.by_reference(ingress.namespace(), reference)?, &mut steps, &mut visited)?;
        }
        Ok(steps)
    }

    /// The steps of the Middleware with this name. The error is a message for users.
    pub(super) fn named(&self, name: &Name) -> Result<Vec<&Middleware<'a>>, String> {
        let found = self.candidates(&identifier(name)).iter().find(|it| it.name == name);
        let mut steps = Vec::new();
        self.expand(found.ok_or_else(|| format!("Middleware {name} does not exist"))?, &mut steps, &mut 0)?;
        Ok(steps)
    }

    fn expand<'s>(
        &'s self,
        middleware: &'s Middleware<'a>,
        steps: &mut Vec<&'s Middleware<'a>>,
        visited: &mut usize,
    ) -> Result<(), String> {
        let Middleware { name, spec, size } = middleware;
        *visited += 1;
        if *visited > STEPS_MAX {
            return Err(format!("more than {STEPS_MAX} Middlewares apply, or the chain with {name} contains itself"));
        }
        if *size > SIZE_MAX {
            return Err(format!("Middleware {name} is larger than {} KiB", SIZE_MAX / 1024));
        }
        if spec.as_object().is_none_or(|types| types.len() != 1) {
            return Err(format!(
                "Middleware {name} must have exactly one type in its spec; combine several with a chain"
            ));
        }
        let Some(chain) = spec.get("chain") else {
            steps.push(middleware);
            return Ok(());
        };
        let links = chain["middlewares"].as_array();
        for link in links.ok_or_else(|| format!("Middleware {name}: chain.middlewares must be a list"))? {
            let next = if text(link, "name").contains('@') {
                self.by_reference(&name.namespace, text(link, "name"))?
            } else {
                let wanted = Name::new(link["namespace"].as_str().unwrap_or(&name.namespace), text(link, "name"));
                let found = self.candidates(&identifier(&wanted)).iter().find(|it| *it.name == wanted);
                found.ok_or_else(|| format!("Middleware {wanted} in the chain {name} does not exist"))?
            };
            self.expand(next, steps, visited)?;
        }
        Ok(())
    }

    /// `a-b-c` can be `a/b-c` or `a-b/c`. One in `namespace` wins, so that no other namespace can replace it.
    fn by_reference(&self, namespace: &str, reference: &str) -> Result<&Middleware<'a>, String> {
        let Some(id) = reference.strip_suffix(PROVIDER) else {
            return Err(format!("middleware \"{reference:.100}\" must be written as NAMESPACE-NAME{PROVIDER}"));
        };
        let candidates = self.candidates(&normalize(id));
        match (candidates.iter().find(|it| it.name.namespace == namespace), candidates) {
            (Some(middleware), _) | (None, [middleware]) => Ok(middleware),
            (None, []) => {
                Err(format!("Middleware {reference:.100} does not exist; it is named as NAMESPACE-NAME{PROVIDER}"))
            }
            (None, [first, second, ..]) => {
                Err(format!("middleware {reference} can be {} or {}; rename one", first.name, second.name))
            }
        }
    }

    fn candidates(&self, id: &str) -> &[Middleware<'a>] {
        self.0.get(id).map_or(&[], Vec::as_slice)
    }
}

fn identifier(name: &Name) -> String {
    normalize(&format!("{}-{}", name.namespace, name.name))
}

/// Traefik turns each run of other characters than letters and digits into one hyphen.
fn normalize(id: &str) -> String {
    id.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}
