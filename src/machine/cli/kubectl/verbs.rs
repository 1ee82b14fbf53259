//! Commands of kubectl that were typed without `kubectl`.

use std::ffi::OsString;

use clap::error::ErrorKind;

use crate::cli::terminal::{escape, shell_word};

/// The commands of kubectl that Coracle does not have itself.
const VERBS: &str = "annotate api-resources api-versions apply attach auth autoscale cluster-info config cordon cp create \
    debug delete describe diff drain edit events exec explain expose get kustomize label logs patch plugin port-forward \
    proxy replace rollout run scale set taint top uncordon wait";

pub(super) fn is_verb(word: &str) -> bool {
    VERBS.split_whitespace().any(|verb| verb == word)
}

/// The usage error for a command line that is meant for kubectl. `argv` begins with the program's name.
pub fn misdirected(argv: &[OsString]) -> Option<clap::Error> {
    let words: Vec<&str> = argv.iter().skip(1).map(|word| word.to_str().unwrap_or_default()).collect();
    let verb = verb_of(&words)?;
    let text = format!("`{verb}` is a command of kubectl. Run it through Coracle:\n\n  {}\n", command_line(&words));
    Some(clap::Error::raw(ErrorKind::InvalidSubcommand, text))
}

/// `coracle kubectl` passes all arguments on, so it takes the data directory from the environment.
fn command_line(words: &[&str]) -> String {
    let quote = |word: &str| escape(shell_word(word));
    let mut line = vec!["coracle kubectl".to_owned()];
    let mut is_own = true;
    let mut rest = words.iter().copied();
    while let Some(word) = rest.next() {
        is_own &= word != "--";
        let data_dir = match word {
            _ if !is_own => None,
            "--data-dir" => rest.next(),
            _ => word.strip_prefix("--data-dir="),
        };
        match data_dir {
            Some(path) => line.insert(0, format!("CORACLE_DATA_DIR={}", quote(path))),
            None => line.push(quote(word)),
        }
    }
    line.join(" ")
}

fn verb_of(words: &[&str]) -> Option<String> {
    match words {
        ["-n" | "--namespace" | "--context" | "--kubeconfig", _, rest @ ..] => verb_of(rest),
        [flag, rest @ ..] if flag.starts_with('-') && flag.contains('=') => verb_of(rest),
        ["certificate", verb @ ("approve" | "deny"), ..] => Some(format!("certificate {verb}")),
        [first, ..] => is_verb(first).then(|| (*first).to_owned()),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::args::Cli;

    fn suggestion(line: &str) -> Option<String> {
        let argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        Some(misdirected(&argv)?.to_string().lines().last()?.trim().to_owned())
    }

    #[test]
    fn the_suggestion_is_the_same_line_for_kubectl() {
        for (line, expected) in [
            ("coracle get pods -A", "coracle kubectl get pods -A"),
            ("coracle get pods --data-dir /d -A", "CORACLE_DATA_DIR=/d coracle kubectl get pods -A"),
            ("coracle exec db -- run --data-dir=/d", "coracle kubectl exec db -- run --data-dir=/d"),
            ("coracle -n shop logs web", "coracle kubectl -n shop logs web"),
            ("coracle certificate approve csr-1", "coracle kubectl certificate approve csr-1"),
            ("coracle get pod -o jsonpath={.items[*]}", "coracle kubectl get pod -o 'jsonpath={.items[*]}'"),
        ] {
            assert_eq!(suggestion(line).as_deref(), Some(expected));
        }
        for line in ["coracle", "coracle gte pods", "coracle token create", "coracle certificate check"] {
            assert_eq!(suggestion(line), None, "{line}");
        }
    }

    #[test]
    fn no_verb_hides_a_command_of_coracle() {
        let cli = Cli::command();
        for verb in VERBS.split_whitespace() {
            assert!(cli.find_subcommand(verb).is_none(), "{verb}");
        }
    }
}
