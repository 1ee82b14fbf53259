//! The builder methods with which [`super::rows`] are written.

use super::resources::{Dependents, Resource, Subresource, SubresourceKind, Text, Verbs, Virtual};
use crate::encoding::convert::Conversion;
use crate::table::{Printer, Printing};
use coracle_strategy::Strategy;
use coracle_strategy::fixed::Fixed;
use serde_json::Value;

impl Resource {
    pub(crate) fn short(mut self, names: &[&'static str]) -> Resource {
        self.short_names = names.iter().map(|n| Text::Borrowed(*n)).collect();
        self
    }

    pub(crate) fn later_defaults(mut self) -> Resource {
        self.has_later_defaults = true;
        self
    }

    pub(crate) fn category(mut self, name: &'static str) -> Resource {
        self.categories.push(Text::Borrowed(name));
        self
    }

    pub(crate) fn verbs(mut self, verbs: Verbs) -> Resource {
        self.verbs = verbs;
        self
    }

    pub(crate) fn fields(mut self, names: &[&'static str]) -> Resource {
        self.fields = names.iter().map(|n| Text::Borrowed(*n)).collect();
        self
    }

    pub(crate) fn strategy(mut self, strategy: &'static Strategy) -> Resource {
        self.strategy = strategy;
        self
    }

    pub(crate) fn answers(mut self, answers: Virtual) -> Resource {
        self.answers = Some(answers);
        self
    }

    pub(crate) fn returned(mut self) -> Resource {
        self.returns_deleted = true;
        self
    }

    pub(crate) fn deprecated(mut self, warning: &str) -> Resource {
        self.deprecation = Some(warning.to_owned());
        self
    }

    pub(crate) fn orphans(mut self) -> Resource {
        self.dependents = Dependents::Orphan;
        self
    }

    pub(crate) fn sub(mut self, name: &'static str, does: SubresourceKind, verbs: Verbs) -> Resource {
        self.subresources.push(Subresource { name, does, verbs, group: "", version: "", kind: "" });
        self
    }

    pub(crate) fn sub_of(
        mut self,
        name: &'static str,
        does: SubresourceKind,
        verbs: Verbs,
        (group, version, kind): (&'static str, &'static str, &'static str),
    ) -> Resource {
        self.subresources.push(Subresource { name, does, verbs, group, version, kind });
        self
    }

    pub(crate) fn status(self) -> Resource {
        self.sub("status", SubresourceKind::Status, Verbs::GET_PATCH_UPDATE)
    }

    pub(crate) fn scale(self) -> Resource {
        self.sub_of("scale", SubresourceKind::Scale, Verbs::GET_PATCH_UPDATE, ("autoscaling", "v1", "Scale"))
    }

    pub(crate) fn comes_with_status(mut self) -> Resource {
        self.comes_with_status = true;
        self
    }

    pub(crate) fn marks_rows(mut self, conditions: fn(&Value) -> Option<Value>) -> Resource {
        self.row_conditions = conditions;
        self
    }

    pub(crate) fn prints(mut self, printer: &'static Printer) -> Resource {
        self.printing = Printing::Builtin(printer);
        self
    }

    pub(crate) fn converts(mut self, conversion: &'static Conversion) -> Resource {
        self.conversion = conversion;
        self
    }

    pub(crate) fn fixed(mut self, fields: &'static [Fixed]) -> Resource {
        self.fixed = fields;
        self
    }

    pub(crate) fn any_finalizer(mut self) -> Resource {
        self.any_finalizer = true;
        self
    }

    pub(crate) fn warns_of_orphans(mut self, warning: &'static str) -> Resource {
        self.orphan_warning = Some(warning);
        self
    }
}
