//! Middlewares as filters of Gateway API routes, which name them in an `extensionRef`.

use super::annotations::Findings;
use super::middleware::{Middleware, Middlewares};
use super::settings::Settings;
use super::steps;
use crate::builder::Builder;
use crate::filter::Filter;
use crate::gateway::Reference;
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::references::Named;
use crate::table::{Name, Origin};

/// Each use copies a Middleware, so this many of its bytes count as one rule of the namespace.
const BYTES_PER_RULE: usize = 1024;

/// All Middlewares.
pub(crate) struct Extensions<'a>(Middlewares<'a>);

impl<'a> Extensions<'a> {
    pub(crate) fn new(objects: &'a Objects) -> Self {
        Self(Middlewares(objects))
    }

    /// Whether an `extensionRef` names a Middleware.
    pub(crate) fn supports(reference: &Reference<'_>) -> bool {
        [Kind::Middleware, Kind::LegacyMiddleware].iter().any(|kind| {
            let (group, kind, _) = kind.names();
            reference.group == Some(group) && reference.kind == Some(kind)
        })
    }

    /// Adds the Secrets and Services that the Middleware names.
    pub(crate) fn references(&self, route: &Origin, reference: &Reference<'_>, references: &mut Named) {
        for middleware in self.steps(route, reference).unwrap_or_default() {
            steps::references(&middleware, references);
        }
    }

    /// The filters of the Middleware. The error is a message for users.
    pub(crate) fn filters(
        &self,
        builder: &mut Builder<'_>,
        route: &Origin,
        reference: &Reference<'_>,
    ) -> Result<Vec<Filter>, Message> {
        let (mut settings, mut findings) = (Settings::default(), Findings::default());
        for middleware in self.steps(route, reference)? {
            builder.reserve(1)?;
            steps::add(builder, &middleware, &mut settings, &mut findings);
            builder.reserve(std::mem::take(&mut settings.size) / BYTES_PER_RULE)?;
        }
        if settings.retry.is_some() {
            findings.close("a Middleware cannot retry here; set the field retry of the rule".to_owned());
        }
        for (reason, message) in findings.problems {
            builder.report().add(reason, message);
        }
        findings.closed.into_iter().next().map_or(Ok(settings.late_filters), Err)
    }

    fn steps(&self, route: &Origin, reference: &Reference<'_>) -> Result<Vec<Middleware<'a>>, Message> {
        self.0.named(&Name::new(&route.name.namespace, reference.name))
    }
}
