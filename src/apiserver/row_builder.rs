//! The builder methods with which [`super::rows`] are written.

use super::convert::Conversion;
use super::resources::{Dependents, Resource, Subresource, SubresourceKind, Text, Verbs, Virtual};
use super::table::{Printer, Printing};
use crate::strategy::Strategy;
use crate::strategy::fixed::Fixed;
use serde_json::Value;

impl Resource {
    pub(super) fn short(mut self, names: &[&'static str]) -> Resource {
        self.short_names = names.iter().map(|n| Text::Borrowed(*n)).collect();
        self
    }

    pub(super) fn category(mut self, name: &'static str) -> Resource {
        self.categories.push(Text::Borrowed(name));
        self
    }

    pub(super) fn verbs(mut self, verbs: Verbs) -> Resource {
        self.verbs = verbs;
        self
    }

    pub(super) fn fields(mut self, names: &[&'static str]) -> Resource {
        self.fields = names.iter().map(|n| Text::Borrowed(*n)).collect();
        self
    }

    pub(super) fn strategy(mut self, strategy: &'static Strategy) -> Resource {
        self.strategy = strategy;
        self
    }

    pub(super) fn answers(mut self, answers: Virtual) -> Resource {
        self.answers = Some(answers);
        self
    }

    pub(super) fn returned(mut self) -> Resource {
        self.returns_deleted = true;
        self
    }

    pub(super) fn deprecated(mut self, warning: &str) -> Resource {
        self.deprecation = Some(warning.to_owned());
        self
    }

    pub(super) fn orphans(mut self) -> Resource {
        self.dependents = Dependents::Orphan;
        self
    }

    pub(super) fn sub(mut self, name: &'static str, does: SubresourceKind, verbs: Verbs) -> Resource {
        self.subresources.push(Subresource { name, does, verbs, group: "", version: "", kind: "" });
        self
    }

    pub(super) fn sub_of(
        mut self,
        name: &'static str,
        does: SubresourceKind,
        verbs: Verbs,
        (group, version, kind): (&'static str, &'static str, &'static str),
    ) -> Resource {
        self.subresources.push(Subresource { name, does, verbs, group, version, kind });
        self
    }

    pub(super) fn status(self) -> Resource {
        self.sub("status", SubresourceKind::Status, Verbs::GET_PATCH_UPDATE)
    }

    pub(super) fn scale(self) -> Resource {
        self.sub_of("scale", SubresourceKind::Scale, Verbs::GET_PATCH_UPDATE, ("autoscaling", "v1", "Scale"))
    }

    pub(super) fn comes_with_status(mut self) -> Resource {
        self.comes_with_status = true;
        self
    }

    pub(super) fn marks_rows(mut self, conditions: fn(&Value) -> Option<Value>) -> Resource {
        self.row_conditions = conditions;
        self
    }

    pub(super) fn prints(mut self, printer: &'static Printer) -> Resource {
        self.printing = Printing::Builtin(printer);
        self
    }

    pub(super) fn converts(mut self, conversion: &'static Conversion) -> Resource {
        self.conversion = conversion;
        self
    }

    pub(super) fn fixed(mut self, fields: &'static [Fixed]) -> Resource {
        self.fixed = fields;
        self
    }

    pub(super) fn any_finalizer(mut self) -> Resource {
        self.any_finalizer = true;
        self
    }

    pub(super) fn warns_of_orphans(mut self, warning: &'static str) -> Resource {
        self.orphan_warning = Some(warning);
        self
    }
}
