//! The files that `coracle kubectl` is about to apply. kubectl would apply a slip in them without a word.

use std::ffi::OsString;
use std::path::Path;

use anyhow::anyhow;
use coracle_schema::{text, yaml};

/// Bounds the search of `--recursive` in a folder that links to itself.
const MAX_DEPTH: usize = 8;

/// Fails for a file that does not mean what it shows. Every other fault is left to kubectl.
pub fn check(args: &[OsString]) -> anyhow::Result<()> {
    let args: Vec<&str> =
        args.iter().take_while(|arg| *arg != "--").map(|arg| arg.to_str().unwrap_or_default()).collect();
    let has = |words: &[&str]| args.iter().any(|arg| words.contains(arg));
    if !has(&["apply", "create", "replace"]) || has(&["--validate=false", "--validate=ignore"]) {
        return Ok(());
    }
    let depth = if has(&["-R", "-Rf", "--recursive", "--recursive=true"]) { MAX_DEPTH } else { 0 };
    let values = args.iter().enumerate().filter_map(|(at, arg)| match *arg {
        "-f" | "-Rf" | "--filename" => args.get(at + 1).copied(),
        _ => ["--filename=", "-f=", "-f"].into_iter().find_map(|flag| arg.strip_prefix(flag)),
    });
    let checked = values.flat_map(|list| list.split(',')).try_for_each(|path| check_path(path.as_ref(), depth));
    checked.map_err(|error| anyhow!("{error}; nothing was sent, and --validate=false skips this check"))
}

fn check_path(path: &Path, depth: usize) -> Result<(), text::Error> {
    // A pipe yields its text only once, and kubectl needs it.
    if path.is_file() {
        let file = text::read(path).and_then(|text| yaml::scan(&text)).unwrap_or_default();
        return file.checked().map(drop).map_err(|error| error.in_file(path));
    }
    for inner in path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        // Unlike the server, kubectl takes only endings in lower case.
        let is_read = inner.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json");
        if inner.is_dir() {
            depth.checked_sub(1).map_or(Ok(()), |depth| check_path(&inner, depth))?;
        } else if is_read {
            check_path(&inner, 0)?;
        } else if let Some(error) = yaml::misnamed_manifest(&inner) {
            eprintln!("coracle: warning: kubectl skips {}", error.in_file(&inner));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_is_refused_in_every_way_of_naming_its_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("in")).unwrap();
        std::fs::write(dir.path().join("in/a.yaml"), "kind: A\nkind: B\n").unwrap();
        std::fs::write(dir.path().join("broken.yaml"), "[").unwrap();
        for (command, is_refused) in [
            ("apply -f DIR/in/a.yaml", true),
            ("-n shop create --filename=DIR/broken.yaml,DIR/in", true),
            ("replace -fDIR/in", true),
            ("apply -R -f DIR", true),
            ("apply -f DIR", false),
            ("apply -f DIR/in --validate=false", false),
            ("get -f DIR/in", false),
            ("exec pod -- apply -f DIR/in", false),
        ] {
            let expand = |word: &str| OsString::from(word.replace("DIR", dir.path().to_str().unwrap()));
            let error = check(&command.split(' ').map(expand).collect::<Vec<_>>()).err();
            let names_line = error.map(|error| error.to_string().contains("a.yaml: line 2: duplicate key"));
            assert_eq!(names_line, is_refused.then_some(true), "{command}");
        }
    }
}
