//! Which plug-ins run, and upstream's `AdmissionConfiguration` for those that take one.

use std::path::Path;

use coracle_auth::component_config::{self, Section};
use serde_json::Value;

use super::event_rate::EventRateLimit;
use super::manifests::{Directory, Validate};
use super::pod_security::config::PodSecurityConfig;

macro_rules! plugins {
    ($($name:ident: $state:ident,)*) => {
        /// A plug-in, by upstream's name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Plugin { $($name,)* }

        const ALL: &[(Plugin, &str, State)] = &[$((Plugin::$name, stringify!($name), State::$state),)*];
    };
}

plugins! {
    NamespaceLifecycle: On,
    LimitRanger: On,
    ServiceAccount: On,
    NodeRestriction: Required,
    TaintNodesByCondition: On,
    AlwaysPullImages: Off,
    PodSecurity: On,
    Priority: On,
    DefaultTolerationSeconds: On,
    EventRateLimit: Off,
    DefaultStorageClass: On,
    StorageObjectInUseProtection: On,
    // It has nothing to do, as upstream's: PodGroups are not served.
    PodGroupProtection: On,
    PersistentVolumeClaimResize: On,
    RuntimeClass: On,
    CertificateApproval: Required,
    CertificateSigning: Required,
    ClusterTrustBundleAttest: Required,
    CertificateSubjectRestriction: Required,
    DefaultIngressClass: On,
    DenyServiceExternalIPs: Off,
    PodTopologyLabels: On,
    NodeDeclaredFeatureValidator: On,
    PodResizeValidator: On,
    MutatingAdmissionPolicy: On,
    MutatingAdmissionWebhook: On,
    ValidatingAdmissionPolicy: On,
    ValidatingAdmissionWebhook: On,
    ResourceQuota: On,
}

/// Those that take a configuration.
const CONFIGURABLE: [Plugin; 6] = [
    Plugin::PodSecurity,
    Plugin::EventRateLimit,
    Plugin::MutatingAdmissionPolicy,
    Plugin::MutatingAdmissionWebhook,
    Plugin::ValidatingAdmissionPolicy,
    Plugin::ValidatingAdmissionWebhook,
];

impl Plugin {
    /// Upstream's name.
    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    On,
    Off,
    /// It is part of authorization, which nothing switches off.
    Required,
}

/// The administrator's choices.
#[derive(Debug, Default)]
pub struct Plugins {
    chosen: Vec<(Plugin, bool)>,
    /// Of DefaultTolerationSeconds, for a node that is not ready and for one that is unreachable.
    pub toleration_seconds: [Option<u32>; 2],
    pub(crate) pod_security: PodSecurityConfig,
    pub(crate) event_rate: Option<EventRateLimit>,
    /// At most one for each plug-in, and only for those that run.
    pub manifests: Vec<Directory>,
}

impl Plugins {
    /// Whether a plug-in runs.
    pub fn has(&self, plugin: Plugin) -> bool {
        let chosen = self.chosen.iter().find(|(known, _)| *known == plugin);
        chosen.map_or(ALL[plugin as usize].2 != State::Off, |(_, on)| *on)
    }

    /// Switches a plug-in on or off.
    ///
    /// # Errors
    /// There is no such plug-in, it must run, or it was switched the other way.
    pub fn switch(&mut self, name: &str, on: bool) -> Result<(), String> {
        let Some(&(plugin, _, state)) = ALL.iter().find(|(_, known, _)| *known == name) else {
            let names: Vec<&str> = ALL.iter().map(|(_, name, _)| *name).collect();
            return Err(format!("Coracle has no such plug-in; available plug-ins: {}", names.join(", ")));
        };
        if state == State::Required && !on {
            return Err("it is part of authorization and cannot be disabled".to_owned());
        }
        if self.chosen.contains(&(plugin, !on)) {
            return Err("it is both enabled and disabled".to_owned());
        }
        self.chosen.push((plugin, on));
        Ok(())
    }

    /// Reads an `AdmissionConfiguration`, after all switches. `validate` is for the objects of static manifests.
    ///
    /// # Errors
    /// A file is wrong, configures a plug-in that does not run, or none configures one that needs it.
    pub fn configure(&mut self, file: Option<&Path>, validate: Validate) -> Result<(), String> {
        if let Some(file) = file {
            let document = component_config::read(file)?;
            let versions = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
            let items = Section::document(&document, &versions, "AdmissionConfiguration", &["plugins"])?
                .get("plugins")
                .items()?;
            for (index, item) in items.iter().enumerate() {
                let name = item.get("name");
                name.require(items[..index].iter().all(|other| other.value["name"] != *name.value), "duplicate")?;
                self.configure_one(&name, &configuration(item, file)?, validate)?;
            }
        }
        if self.has(Plugin::EventRateLimit) && self.event_rate.is_none() {
            return Err("expected a configuration of EventRateLimit, which is enabled".to_owned());
        }
        Ok(())
    }

    fn configure_one(&mut self, name: &Section<'_>, document: &Value, validate: Validate) -> Result<(), String> {
        let (text, wrong) = (name.text()?, |why: String| name.error(why));
        let Some(plugin) = CONFIGURABLE.into_iter().find(|plugin| plugin.name() == text) else {
            return Err(wrong(format!("expected one of {:?}", CONFIGURABLE.map(Plugin::name))));
        };
        match plugin {
            Plugin::PodSecurity => self.pod_security = PodSecurityConfig::parse(document).map_err(wrong)?,
            Plugin::EventRateLimit => self.event_rate = Some(EventRateLimit::parse(document).map_err(wrong)?),
            _ => self.manifests.extend(Directory::open(plugin, document, validate).map_err(wrong)?),
        }
        name.require(self.has(plugin), "the plug-in is not enabled: see --enable-admission-plugins")
    }
}

/// The configuration of one plug-in: embedded, or in a file relative to `file`.
fn configuration(item: &Section<'_>, file: &Path) -> Result<Value, String> {
    item.only(&["name", "path", "configuration"])?;
    let (embedded, path) = (item.get("configuration"), item.get("path"));
    if embedded.is_set() {
        return Ok(embedded.value.clone());
    }
    component_config::read(&file.with_file_name(path.required()?)).map_err(|why| path.error(why))
}
