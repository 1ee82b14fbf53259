//! Finds the tests that `tests/fields.txt` and `tests/gates.txt` name, and the code that they run.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(format!("{}/../../../{path}", env!("CARGO_MANIFEST_DIR")))
        .map_err(|error| format!("{path}: {error}"))
}

/// The code of a test. Upstream's tests have none here, so only their names are checked.
pub(crate) fn code_of(test: &str) -> Result<Option<String>, String> {
    if let Some(name) = test.strip_prefix("conformance: ") {
        let is_it = |line: &str| line.split_once("] ").is_some_and(|(_, line)| line.starts_with(&format!("{name} [")));
        let exists = read("tests/conformance/names.txt")?.lines().any(is_it);
        return if exists { Ok(None) } else { Err(format!("no test {name:?}")) };
    }
    if let Some(name) = test.strip_prefix("variant: ") {
        let all: serde_yaml::Value = serde_yaml::from_str(&read("tests/reference-node/variants.yaml")?).unwrap();
        let variant = all["variants"].get(name).ok_or(format!("no variant {name:?}"))?;
        return Ok(Some(serde_yaml::to_string(variant).unwrap()));
    }
    let (path, name) = test.split_once("::").ok_or(format!("{test:?} is not FILE::FUNCTION"))?;
    reachable_code(&read(path)?, name).map(Some).map_err(|why| format!("{why} in {path}"))
}

pub(crate) fn is_in_identifier(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The bodies of a test and of the functions and constants of its file that it uses, without comments and product code.
fn reachable_code(file: &str, test: &str) -> Result<String, String> {
    let tests = file.split_once("#[cfg(test)]\nmod tests {").map_or(file, |(_, tests)| tests);
    let lines: Vec<&str> = tests.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let signature = format!("fn {test}(");
    let start = lines.iter().position(|line| line.contains(&signature)).ok_or(format!("no function {test}"))?;
    let mut attributes = lines[..start].iter().rev().map(|line| line.trim()).take_while(|line| line.starts_with("#["));
    if !attributes.any(|line| line == "#[test]" || line.starts_with("#[tokio::test")) {
        return Err(format!("{test} is not a test"));
    }

    let mut bodies = bodies(&lines);
    let mut used = BTreeSet::new();
    let mut open = vec![test.to_owned()];
    let mut code = String::new();
    while let Some(name) = open.pop() {
        let Some(body) = bodies.remove(name.as_str()) else { continue };
        for token in body.split_inclusive(|character| !is_in_identifier(character)) {
            let word = token.trim_end_matches(|character| !is_in_identifier(character));
            let is_constant = !word.contains(char::is_lowercase);
            if (is_constant || token.ends_with('(')) && used.insert(word.to_owned()) {
                open.push(word.to_owned());
            }
        }
        code += &body;
    }
    Ok(code)
}

/// The text of each function and constant by its name. It relies on the layout that rustfmt gives them.
fn bodies<'a>(lines: &[&'a str]) -> BTreeMap<&'a str, String> {
    let mut bodies = BTreeMap::<_, String>::new();
    for (start, line) in lines.iter().enumerate() {
        let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub") || *word == "async");
        let (Some(keyword), Some(rest)) = (words.next(), words.next()) else { continue };
        let item = &lines[start..];
        let body = match keyword {
            "fn" => {
                let end = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
                // The names of a function and of its parameters prove nothing.
                let first = item.iter().position(|line| line.ends_with('{'));
                first.zip(item.iter().position(|line| *line == end)).and_then(|(first, last)| item.get(first + 1..last))
            }
            "const" | "static" => item.iter().position(|line| line.ends_with(';')).map(|last| &item[..=last]),
            _ => None,
        };
        if let (Some(name), Some(body)) = (rest.split(|character| !is_in_identifier(character)).next(), body) {
            *bodies.entry(name).or_default() += &(body.join("\n") + "\n");
        }
    }
    bodies
}

#[test]
fn the_code_of_a_test_is_its_body_and_what_that_uses() {
    let file = [
        "fn product() {\n    in_product\n}",
        "#[cfg(test)]\nmod tests {",
        "    const FIXTURE: &str =\n        in_fixture;",
        "    fn helper(in_signature: u8) {\n        FIXTURE\n    }",
        "    #[test]\n    fn named() {\n        // in_comment\n        helper(product())\n    }",
        "    #[test]\n    fn neighbour() {\n        in_neighbour\n    }",
        "}",
    ]
    .join("\n");
    let code = reachable_code(&file, "named").unwrap();
    assert!(code.contains("in_fixture"), "{code}");
    for absent in ["in_product", "in_signature", "in_comment", "in_neighbour", "named"] {
        assert!(!code.contains(absent), "{absent}: {code}");
    }
    assert_eq!(reachable_code(&file, "helper"), Err("helper is not a test".to_owned()));
}
