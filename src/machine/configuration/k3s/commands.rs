//! The image commands of `k3s ctr` and `k3s crictl`, which deployment scripts call, as those of `coracle images`.

use std::ffi::OsString;

/// Rewrites a command line that begins with one of them. Any other is left for the parser.
pub fn rewrite(mut argv: Vec<OsString>) -> Vec<OsString> {
    let words: Vec<&str> = argv.iter().skip(1).map(|word| word.to_str().unwrap_or_default()).collect();
    let (verb, rest) = match words.as_slice() {
        // Pods see only the images of this namespace, which is k3s's default.
        ["ctr", "-n" | "--namespace", "k8s.io", "images" | "image" | "i", rest @ ..]
        | ["ctr", "-n=k8s.io" | "--namespace=k8s.io", "images" | "image" | "i", rest @ ..]
        | ["ctr", "images" | "image" | "i", rest @ ..] => (None, rest.len()),
        ["crictl", "images" | "image" | "img", rest @ ..] => (Some("ls"), rest.len()),
        ["crictl", "pull", rest @ ..] => (Some("pull"), rest.len()),
        ["crictl", "rmi", rest @ ..] => (Some("rm"), rest.len()),
        _ => return argv,
    };
    let rest = argv.split_off(argv.len() - rest);
    argv.truncate(1);
    argv.push("images".into());
    argv.extend(verb.map(OsString::from));
    argv.extend(rest);
    argv
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_image_commands_are_rewritten() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (given, expected) in [
            ("k3s ctr images import -", "k3s images import -"),
            ("k3s ctr -n k8s.io i pull a", "k3s images pull a"),
            ("k3s crictl rmi a b", "k3s images rm a b"),
            ("k3s ctr -n other i ls", "k3s ctr -n other i ls"),
        ] {
            assert_eq!(rewrite(words(given)), words(expected));
        }
    }
}
