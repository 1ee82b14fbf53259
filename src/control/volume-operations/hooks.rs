//! Velero's annotations for commands before and after a backup.

use std::time::Duration;

use coracle_apimachinery::duration;
use coracle_volume_types::{Hook, Hooks};
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::{Failure, Outcome};
use crate::volume::annotation;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Of all hooks of one backup, since other backups wait for it.
const TIMEOUTS_MAX: u64 = 2 * 3600;
const COMMAND_MAX: usize = 16 << 10;

/// The hooks of the running ones of the pods, and warnings about those that are left out.
pub(crate) fn of<'a>(pods: impl Iterator<Item = &'a Pod>) -> Outcome<(Hooks, Vec<String>)> {
    let (mut hooks, mut warnings) = (Hooks::default(), Vec::new());
    for pod in pods.filter(|pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))) {
        // Without a phase, it is the spelling of Velero's first releases.
        hooks.before.extend(hook(pod, "pre.")?.map_or_else(|| hook(pod, ""), |found| Ok(Some(found)))?);
        hooks.after.extend(hook(pod, "post.")?);
    }
    for all in [&mut hooks.before, &mut hooks.after] {
        // It would freeze the node's own disk, and the copy needs none.
        let freezes = |hook: &mut Hook| {
            hook.command.iter().flat_map(|part| part.split([' ', '/', ';', '&', '\n'])).any(|word| word == "fsfreeze")
        };
        warnings.extend(
            all.extract_if(.., freezes)
                .map(|hook| format!("a hook of pod {} is left out, because it runs fsfreeze", hook.pod)),
        );
    }
    if hooks.before.iter().chain(&hooks.after).map(|hook| hook.timeout_seconds.min(TIMEOUTS_MAX + 1)).sum::<u64>()
        > TIMEOUTS_MAX
    {
        return Err(Failure::Hook(format!(
            "the timeouts of the hooks add up to more than {} hours",
            TIMEOUTS_MAX / 3600
        )));
    }
    Ok((hooks, warnings))
}

fn hook(pod: &Pod, phase: &str) -> Outcome<Option<Hook>> {
    let name = pod.metadata.name.clone().unwrap_or_default();
    let key = |field: &str| format!("{phase}hook.backup.velero.io/{field}");
    let value = |field: &str| annotation(&pod.metadata.annotations, &key(field)).filter(|text| !text.is_empty());
    let invalid = |field: &str, expected: &str| {
        Failure::Hook(format!("{} of pod {name} is invalid: expected {expected}", key(field)))
    };
    let Some(text) = value("command") else { return Ok(None) };
    let command = if text.starts_with('[') { serde_json::from_str(text).ok() } else { Some(vec![text.to_owned()]) };
    let command = command.filter(|parts: &Vec<String>| !parts.is_empty() && text.len() <= COMMAND_MAX);
    let command =
        command.ok_or_else(|| invalid("command", "one program, or a JSON array of strings of at most 16 KiB"))?;
    let timeout = value("timeout").map_or(Some(DEFAULT_TIMEOUT), duration::parse_unsigned);
    let timeout = timeout.ok_or_else(|| invalid("timeout", "a duration such as 30s or 5m"))?;
    let is_required = match value("on-error") {
        None | Some("Fail") => true,
        Some("Continue") => false,
        Some(_) => return Err(invalid("on-error", "Fail or Continue")),
    };
    let first = pod.spec.as_ref().and_then(|spec| spec.containers.first()).map_or("", |container| &container.name);
    let container = value("container").unwrap_or(first).chars().take(64).collect();
    let timeout_seconds = if timeout.is_zero() { DEFAULT_TIMEOUT } else { timeout }.as_secs().max(1);
    let pod_uid = pod.metadata.uid.clone().unwrap_or_default();
    Ok(Some(Hook { pod: name.clone(), pod_uid, container, command, timeout_seconds, is_required }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;

    fn parse(annotations: &[(&str, &str)]) -> Outcome<Hooks> {
        let all: Map<_, _> =
            annotations.iter().map(|(key, value)| (key.replace('/', "hook.backup.velero.io/"), json!(value))).collect();
        let pod = json!({
            "metadata": {"name": "db", "annotations": all}, "spec": {"containers": [{"name": "first"}]}, "status": {"phase": "Running"},
        });
        of([serde_json::from_value(pod).unwrap()].iter()).map(|(hooks, _)| hooks)
    }

    #[test]
    fn hooks_have_the_defaults_of_velero() {
        let hooks = parse(&[
            ("/command", "/dump"),
            ("post./command", r#"["rm", "x"]"#),
            ("post./on-error", "Continue"),
            ("post./timeout", "2m"),
            ("post./container", "c"),
        ])
        .unwrap();
        let shown = |hook: &Hook| (hook.container.clone(), hook.command.len(), hook.timeout_seconds, hook.is_required);
        assert_eq!(
            (shown(&hooks.before[0]), shown(&hooks.after[0])),
            (("first".into(), 1, 30, true), ("c".into(), 2, 120, false))
        );
        assert_eq!(parse(&[("pre./command", r#"["/sbin/fsfreeze", "--freeze", "/data"]"#)]).unwrap(), Hooks::default());
    }

    #[test]
    fn a_mistake_names_its_annotation() {
        for (field, value) in [("command", "[\"a\""), ("command", "[]"), ("timeout", "soon"), ("on-error", "Ignore")] {
            let error = parse(&[("pre./command", "x"), (&format!("pre./{field}"), value)]).unwrap_err().to_string();
            assert!(error.starts_with(&format!("pre.hook.backup.velero.io/{field} of pod db")), "{error}");
        }
        assert!(parse(&[("pre./command", "x"), ("pre./timeout", "5h")]).unwrap_err().to_string().contains("2 hours"));
    }
}
