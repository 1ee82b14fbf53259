//! Which kinds of other projects this server serves without their CustomResourceDefinitions.

use coracle_apiserver::ApiServer;
use coracle_apiserver::definitions::bundled::{HELM_CHART_CONFIGS, HELM_CHARTS, traefik};

use crate::Settings;

/// The kind of a disabled component stays while it has objects, which could otherwise be neither read nor deleted.
pub fn attach(api: &ApiServer, settings: &Settings) {
    let (helm, ingress) = (settings.helm.is_some(), settings.ingress);
    for (definition, is_enabled) in
        [(&HELM_CHARTS, helm), (&HELM_CHART_CONFIGS, helm)].into_iter().chain(traefik().iter().map(|it| (it, ingress)))
    {
        let (plural, group) = definition.name.split_once('.').unwrap_or_default();
        if is_enabled || !api.authorizer().objects().scan(group, plural, "").is_empty().unwrap_or(false) {
            api.registry().add_bundled(definition);
        }
    }
}
