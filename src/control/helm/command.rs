//! Helm's arguments. Text from a chart is always the value of one `--flag=value` or a checked positional argument.

use serde_json::Value;

use crate::Refusal;
use crate::chart::Chart;
use crate::inputs::{ARCHIVE, CA, CERTIFICATE, DIRECTORY, Inputs, KEY, REPOSITORY};
use crate::release::{Location, Record};
use crate::source::Source;

/// One run of helm, in a container of this name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    pub name: &'static str,
    pub arguments: Vec<String>,
}

fn command(name: &'static str, words: &[&str], more: Vec<String>) -> Command {
    Command { name, arguments: words.iter().map(|word| (*word).to_owned()).chain(more).collect() }
}

fn release_flags(chart: &Chart, location: &Location) -> Vec<String> {
    vec![format!("--namespace={}", location.namespace), format!("--timeout={}s", chart.timeout().as_secs())]
}

/// Waits for the objects to go, or an installation that follows would find them terminating.
pub fn uninstall(chart: &Chart, location: &Location, runs_hooks: bool) -> Command {
    let mut flags = release_flags(chart, location);
    flags.extend((!runs_hooks).then(|| "--no-hooks".to_owned()));
    command("uninstall", &["uninstall", chart.name(), "--wait"], flags)
}

/// The commands of an installation or upgrade, in order. `latest` is the Secret or ConfigMap of the release's latest revision.
pub fn install(
    chart: &Chart,
    source: &Source,
    inputs: &Inputs,
    uninstalls_first: bool,
    latest: Option<&Value>,
) -> Result<Vec<Command>, Refusal> {
    let record = latest.and_then(Record::decode);
    let was_client_side = latest.is_some() && !record.as_ref().is_some_and(Record::is_server_side);
    let mut version = chart.text("version");
    // A change of values must not bring a new version of the application, whose data may have no way back.
    if version.is_empty()
        && latest.is_some()
        && let Some(name) = source.versioned_name()
    {
        let unknown = || Refusal::invalid("spec.version: expected a version, because the installed one cannot be read");
        version = record.as_ref().ok_or_else(unknown)?.version_of(name).unwrap_or_default();
    }
    let (location, mut commands) = (chart.location(), Vec::new());
    if matches!(source, Source::Repository { .. }) {
        commands.push(command("index", &["repo", "update"], Vec::new()));
    }
    let mut arguments = chart_arguments(chart, source, version, inputs);
    if uninstalls_first {
        // The release stays if the chart cannot be downloaded.
        commands.push(command("download", &["show", "chart"], arguments.clone()));
        commands.push(uninstall(chart, &location, true));
    }
    arguments.extend(release_flags(chart, &location));
    // An upgrade without any values would otherwise keep those of the previous revision.
    arguments.push("--reset-values".to_owned());
    // Optional flags are left out, because older images do not know them.
    let switches = [("createNamespace", "--create-namespace"), ("takeOwnership", "--take-ownership")];
    arguments.extend(
        switches.iter().filter(|(field, _)| *chart.overridden(field) == true).map(|(_, flag)| (*flag).to_owned()),
    );
    // Client-side apply has no conflicts, and helm refuses the flag with it.
    let is_client_side = match chart.overridden("serverSide").as_str() {
        Some("true") => false,
        Some("false") => true,
        _ => was_client_side && !uninstalls_first,
    };
    let forces = *chart.overridden("forceConflicts") == true && !is_client_side;
    arguments.extend(forces.then(|| "--force-conflicts".to_owned()));
    arguments.extend(chart.overridden("serverSide").as_str().map(|mode| format!("--server-side={mode}")));
    arguments.extend(inputs.values.iter().map(|name| format!("--values={DIRECTORY}/{name}")));
    for (path, value) in chart.spec()["set"].as_object().into_iter().flatten() {
        arguments.push(set_flag(path, value)?);
    }
    commands.push(command("helm", &["upgrade", "--install", chart.name()], arguments));
    Ok(commands)
}

fn chart_arguments(chart: &Chart, source: &Source, version: &str, inputs: &Inputs) -> Vec<String> {
    let (reference, has_versions) = match source {
        Source::Content | Source::Static(_) => return vec![format!("{DIRECTORY}/{ARCHIVE}")],
        Source::Repository { chart, .. } => (format!("{REPOSITORY}/{chart}"), true),
        Source::Oci(reference) => (reference.clone(), true),
        Source::Direct(location) => (location.clone(), false),
    };
    let mut arguments = vec![reference];
    arguments.extend((has_versions && !version.is_empty()).then(|| format!("--version={version}")));
    arguments.extend(chart.is_set("plainHTTP").then(|| "--plain-http".to_owned()));
    for (file, flag) in [(CA, "ca-file"), (CERTIFICATE, "cert-file"), (KEY, "key-file")] {
        arguments.extend(inputs.path(file).map(|path| format!("--{flag}={path}")));
    }
    arguments
}

/// As in k3s, a string stays one unless it is `true`, `false` or `null`, and its commas are literal.
fn set_flag(path: &str, value: &Value) -> Result<String, Refusal> {
    match value {
        Value::String(text) if ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word)) => {
            Ok(format!("--set={path}={text}"))
        }
        Value::String(text) => Ok(format!("--set-string={path}={}", escape_commas(text))),
        // `--set` would make a string of it.
        Value::Number(number) if number.is_f64() => Ok(format!("--set-json={path}={number}")),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(format!("--set={path}={value}")),
        Value::Array(_) | Value::Object(_) => Err(Refusal::invalid(format!(
            "spec.set[{path:?}]: expected a string, number or boolean; put lists and objects in spec.values"
        ))),
    }
}

/// Commas that are already escaped stay as they are.
fn escape_commas(text: &str) -> String {
    let (mut escaped, mut follows_backslash) = (String::new(), false);
    for c in text.chars() {
        if c == ',' && !follows_backslash {
            escaped.push('\\');
        }
        escaped.push(c);
        follows_backslash = c == '\\' && !follows_backslash;
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::tests::chart;
    use crate::inputs::tests::inputs;
    use crate::release::tests::config_map;
    use serde_json::json;

    fn lines(spec: Value, uninstalls_first: bool) -> Vec<String> {
        let chart = chart(spec);
        let inputs = inputs(&chart, &[("username", "u"), ("password", "hunter2")]).unwrap();
        let (source, latest) = (Source::of(&chart).unwrap(), config_map("csa"));
        let commands = install(&chart, &source, &inputs, uninstalls_first, Some(&latest)).unwrap();
        commands.iter().map(|command| command.arguments.join(" ")).collect()
    }

    #[test]
    fn fields_become_flags_and_the_password_does_not() {
        let spec = json!({"chart": "c", "repo": "https://r", "version": "^1", "targetNamespace": "t", "timeout": "2m",
            "createNamespace": true, "takeOwnership": true, "forceConflicts": true, "serverSide": "true", "repoCA": "x",
            "valuesContent": "a: b", "authSecret": {"name": "s"}});
        let upgrade = "upgrade --install shop repository/c --version=^1 --ca-file=/var/run/helm/ca.pem --namespace=t \
            --timeout=120s --reset-values --create-namespace --take-ownership --force-conflicts --server-side=true \
            --values=/var/run/helm/values-1.yaml";
        assert_eq!(lines(spec, false), ["repo update", upgrade]);
    }

    #[test]
    fn a_reinstallation_downloads_before_it_uninstalls() {
        let expected = [
            "show chart oci://r/c --version=1.2.0 --plain-http",
            "uninstall shop --wait --namespace=charts --timeout=300s",
            "upgrade --install shop oci://r/c --version=1.2.0 --plain-http --namespace=charts --timeout=300s \
                --reset-values",
        ];
        assert_eq!(lines(json!({"chart": "oci://r/c", "plainHTTP": true}), true), expected);
    }

    #[test]
    fn a_chart_without_a_version_keeps_the_installed_one() {
        for (spec, expected) in [
            (json!({"chart": "c", "repo": "https://r"}), Some("--version=1.2.0")),
            (json!({"chart": "c", "repo": "https://r", "version": "*"}), Some("--version=*")),
            (json!({"chart": "other", "repo": "https://r"}), None),
            (json!({"chart": "oci://r:5000/c"}), Some("--version=1.2.0")),
            (json!({"chart": "oci://r/c:2.0.0"}), None),
        ] {
            let line = lines(spec, false).concat();
            assert_eq!(line.split(' ').find(|word| word.starts_with("--version")), expected, "{line}");
        }
        let chart = chart(json!({"chart": "oci://r/c"}));
        let after = |latest| install(&chart, &Source::of(&chart).unwrap(), &Inputs::default(), false, latest);
        assert!(!after(None).unwrap()[0].arguments.concat().contains("--version"));
        assert!(after(Some(&Value::Null)).unwrap_err().message.starts_with("spec.version"));
    }

    #[test]
    fn a_chart_without_values_does_not_keep_the_previous_ones() {
        assert!(lines(json!({"chart": "oci://r/c"}), false)[0].ends_with(" --reset-values"));
    }

    #[test]
    fn set_keeps_types_and_commas() {
        for (value, expected) in [
            (json!(3), "--set=a=3"),
            (json!("3"), "--set-string=a=3"),
            (json!("True"), "--set=a=True"),
            (json!(false), "--set=a=false"),
            (json!(0.5), "--set-json=a=0.5"),
            (json!(r"b,c\,d\\,e"), r"--set-string=a=b\,c\,d\\\,e"),
        ] {
            assert_eq!(set_flag("a", &value).unwrap(), expected);
        }
        assert!(set_flag("a", &json!([1])).is_err());
    }

    #[test]
    fn conflicts_of_a_client_side_release_are_forced_only_when_it_changes_its_method() {
        for (mode, reinstalls, expected) in
            [("auto", false, false), ("auto", true, true), ("true", false, true), ("false", true, false)]
        {
            let spec = json!({"chart": "oci://r/c", "forceConflicts": true, "serverSide": mode});
            assert_eq!(lines(spec, reinstalls).concat().contains("--force-conflicts"), expected, "{mode}");
        }
    }
}
