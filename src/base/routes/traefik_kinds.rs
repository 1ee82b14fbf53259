//! Finds objects of Traefik's kinds in both of its API groups, and decides whether they are ours.

use coracle_apimachinery::json::text;
use coracle_apimachinery::ordering::Order;
use serde_json::Value;

use crate::incremental::inputs::{Input, Token};
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::table::{Name, Origin};

const PROVIDER: &str = "@kubernetescrd";

/// Whether objects without a class are ours. Only what tenants cannot create counts as a sign of a Traefik.
pub(crate) fn are_ours(objects: &Objects) -> bool {
    let runs = |kind, key| objects.all(kind).any(|(_, class)| text(&class["spec"], key).starts_with("traefik.io/"));
    !objects.cluster().has_traefik
        && !runs(Kind::IngressClass, "controller")
        && !runs(Kind::GatewayClass, "controllerName")
}

/// The object of the current group, or else that of the legacy one.
pub(crate) fn get<'a>(objects: &'a Objects, kind: Kind, name: &Name) -> Option<(&'a Name, &'a Value)> {
    objects.get_with_name(kind, name).or_else(|| objects.get_with_name(kind.legacy()?, name))
}

/// Resolves `NAME` in `namespace`, or `NAMESPACE-NAME@kubernetescrd`. The caller checks whether it may use an object of another
/// namespace. The error is a message for users.
pub(crate) fn find<'a>(
    objects: &'a Objects,
    kind: Kind,
    namespace: &str,
    reference: &str,
) -> Result<(&'a Name, &'a Value), Message> {
    let what = format!("{} {reference:.100}", kind.names().1);
    let Some(id) = reference.strip_suffix(PROVIDER) else {
        if reference.contains('@') {
            return Err(format!("{what} names another provider than {PROVIDER}; define it as an object").into());
        }
        let name = Name::new(namespace, reference);
        let missing = || Message::about(kind, &name, format!("{what} does not exist in namespace {namespace:.100}"));
        return get(objects, kind, &name).ok_or_else(missing);
    };
    let mut names: Vec<&Name> =
        objects.lookup(Input::Traefik(kind, &normalize(id))).into_iter().map(|it| &it.name).collect();
    names.order_by(Ord::cmp);
    names.dedup();
    // `a-b-c` can be `a/b-c` or `a-b/c`. One in `namespace` wins, so that no other namespace can replace it.
    let found = match (names.iter().find(|it| it.namespace == namespace), &names[..]) {
        (Some(name), _) | (None, [name]) => get(objects, kind, name),
        (None, []) => None,
        (None, [first, second, ..]) => return Err(format!("{what} can be {first} or {second}; rename one").into()),
    };
    found.ok_or_else(|| format!("{what} does not exist; it is named as NAMESPACE-NAME{PROVIDER}").into())
}

/// The input under which [`find`] finds an object.
pub(crate) fn term(Origin { kind, name }: &Origin) -> Option<Token> {
    let kind = kind.current();
    kind.is_traefik().then(|| Input::Traefik(kind, &normalize(&name.to_string())).token())
}

/// Traefik turns each run of other characters than letters and digits into one hyphen.
pub(crate) fn normalize(id: &str) -> String {
    id.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}
