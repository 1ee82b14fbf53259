use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::compose::MAX_DUPLICATES;
use super::*;

/// Each line has a document, then what `sigs.k8s.io/yaml` v1.6.0 makes of it or `!` and its error, then its error in strict mode
/// if only that fails; all as JSON, separated by tabs. A bare `!` stands for an error in other words.
const UPSTREAM: &str = include_str!("upstream.txt");

#[test]
fn documents_mean_what_they_mean_upstream() {
    let mut differences = Vec::new();
    for line in UPSTREAM.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        let string = |field: &str| serde_json::from_str::<String>(field).unwrap();
        let (document, read) = (string(fields[0]), to_json(string(fields[0]).as_bytes()));
        let is_same = match fields[1].strip_prefix('!') {
            Some("") => read.is_err(),
            Some(error) => read == Err(string(error)),
            None => {
                let value: Value = serde_json::from_str(fields[1]).unwrap();
                let as_file = value.is_null()
                    || nodes(&document, Extent::First).is_ok_and(|file| file.documents[0].to_value() == value);
                as_file && read == Ok((value, fields.get(2).map(|strict| string(strict))))
            }
        };
        differences.extend((!is_same).then(|| format!("{line}\n    but {read:?}")));
    }
    assert!(UPSTREAM.lines().count() > 150 && differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn text_that_resembles_a_tag_before_a_comma_keeps_its_value() {
    let read = to_json(b"- ['a!',b!,!<tag:yaml.org,2002:str> 1]\n- f(!c, d) # !e,\n");
    assert_eq!(read, Ok((json!([["a!", "b!", "1"], "f(!c, d)"]), None)));
}

#[test]
fn a_body_may_be_in_any_saved_form() {
    for document in ["a: no\nb: |\n  é\n", "{\"a\": false,\n\"b\": \"é\\n\"}\n"] {
        for (form, bytes) in text::saved_forms(document) {
            assert_eq!(to_json(&bytes), Ok((json!({"a": false, "b": "é\n"}), None)), "{form}");
        }
    }
}

#[test]
fn nodes_have_lines_and_spellings() {
    let root = parse("# mode\nmode: 0640\n\ntoken: 1e5\nlist:\n- 'no'\n- no\nempty:\nodd: .inf\n").unwrap();
    let Content::Mapping(entries) = &root.content else { panic!("{root:?}") };
    let keys: Vec<_> = entries.iter().map(|entry| (&*entry.key, entry.line, entry.value.text())).collect();
    let (mode, token, odd) = (Some("0640"), Some("1e5"), Some(".inf"));
    assert_eq!(keys, [("mode", 2, mode), ("token", 4, token), ("list", 5, None), ("empty", 8, None), ("odd", 9, odd)]);
    assert_eq!(
        root.to_value(),
        json!({"mode": 416, "token": 100_000, "list": ["no", false], "empty": null, "odd": ".inf"})
    );
}

#[test]
fn a_stream_has_documents_with_or_without_separators() {
    let read =
        |text: &str| -> Vec<_> { documents(text).unwrap().iter().map(|node| (node.line, node.to_value())).collect() };
    let (a, b) = (json!({"a": 1}), json!({"b": "🦀"}));
    assert_eq!(read("---\n# none\n---\na: 1\n...\n--- # next\n\u{feff}b: 🦀\n---"), [(4, a.clone()), (7, b.clone())]);
    assert_eq!(read("{\"a\":\n1}\n\n{\"b\": \"\\ud83e\\udd80\"}\n"), [(1, a.clone()), (4, b.clone())]);
    assert_eq!(read("{\"a\": 1}\n---\nb: 🦀"), [(1, a.clone()), (3, b)]);
    assert_eq!(read("# nothing\n"), []);
    assert_eq!(parse("---\n---\na: 1\n---\n").unwrap().to_value(), a);
    assert!(parse("a: 1\n---\n[").is_err());
    assert!(documents("a: &x 1\n---\nb: *x\n").is_err());
}

#[test]
fn a_strict_file_has_one_document_and_no_key_twice() {
    let error = |text| parse_strict(text).unwrap_err().to_string();
    assert_eq!(error("a: 1\n---\nb: 2\n"), "line 3: found a second document; this file must contain only one");
    assert_eq!(error("a:\n- b: 1\n  b: 2\n"), "line 3: duplicate key \"b\", first set on line 2; remove one");
    let merged = parse_strict("a: &a {b: 1, c: 1}\nd: {<<: *a, b: 2}\n---\n").unwrap();
    assert_eq!(merged.to_value()["d"], json!({"b": 2, "c": 1}));
}

#[test]
fn a_file_that_does_not_mean_what_it_shows_is_refused_without_its_values() {
    for (text, expected) in [
        ("kind: A\nspec: 1\nkind: B\n", "line 3: duplicate key \"kind\", first set on line 1; put a line --- between"),
        ("a: 007\na: 7\n", "line 2: duplicate key \"a\""),
        ("{\"a\": 1}\n{\"a\": 1, \"a\": 2}", "line 2: the JSON object that begins here has a duplicate key"),
        ("a:\n  password: !k7Qm\n", "line 2: password: YAML drops a word that begins with !"),
        ("a: !!k7Qm", "line 1: a: YAML drops"),
        ("a: !secret k7Qm", "line 1: a: YAML drops"),
        ("a: ! k7Qm", "line 1: a: YAML drops"),
        ("a: !vault |\n  k7Qm\n", "line 1: a: YAML drops"),
        ("a: !override [k7Qm]", "line 1: a: YAML drops"),
        ("é: 1\na: &k7Qm\nb: 1", "line 2: a: it has no value, because a leading &"),
        ("é: 1\na: #k7Qm\nb: 1", "line 2: a: it has no value, because a leading #"),
        ("a:\n- ##k7Qm", "line 2: a: it has no value, because a leading #"),
        ("a: \u{201c}k7Qm\u{201d}", "line 1: a: typographic quotation marks"),
        ("a:\n\u{a0}\u{a0}b: k7Qm", "line 2: a no-break space"),
        ("a: k7Qm\u{200b}\n", "line 1: a: a no-break space"),
        ("a:\n  b:\u{a0}k7Qm", "line 2: a: a no-break space"),
        ("a:\n  -\u{a0}k7Qm", "line 2: a: a no-break space"),
        ("a:\n- k7Qm\n  - b\n", "line 2: a: the item of a list on the next line"),
        (
            "apiVersion: helm.cattle.io/v1\nspec:\n  valuesContent: |\n    a: 1\n    password: !k7Qm\n",
            "line 3: valuesContent: line 2: password: YAML drops",
        ),
        ("a:\n  no: k7Qm", "line 2: a: YAML reads a key as a number or a boolean"),
        ("1.10: k7Qm", "line 1: YAML reads a key"),
        ("a: &a {b: 1}\nc:\n  b: k7Qm\n  <<: *a", "line 3: c: << replaces a key"),
    ] {
        let error = documents(text).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{text:?}: {error}");
        assert!(!error.contains("k7Qm"), "{error}");
        assert!(scan(text).is_ok(), "{text:?}");
    }
}

#[test]
fn what_only_resembles_a_slip_is_read() {
    for text in [
        "a: '!b'\nc: \"#d\"\ne: f#g\nh: 1 #comment\n",
        "a: # comment\nb: ## comment\nc: #comment\n  d: 1\ne:\n#f: 1\n",
        "a: &none\nb: *none\nc: &unused 1\n",
        "a: !!str 1\nb: !!binary YQ==\nc: !!map {}\n",
        "a: {b: [1]}\na: {b: [1]}\n",
        "a: one of\n  - b\nc: 5\u{a0}km\n",
        "apiVersion: helm.cattle.io/v1\nspec: {valuesContent: 'a: %{KUBERNETES_API}%'}\n",
        "apiVersion: v1\nspec: {valuesContent: 'a: !b'}\n",
        to_string(&json!({"a": format!("{} - b", "a".repeat(90))})).as_str(),
        "80: a\ntrue: b\n'no': c\n",
        "--- #comment\n---\na: |\n  \u{201c}b\u{201d}\n",
        to_string(&json!({"\u{a0}a": "\u{201c}b\u{201d}", "no": "!c"})).as_str(),
    ] {
        assert_eq!(parse(text).err(), None, "{text:?}");
    }
    assert!(parse_strict("a: 1\na: 1\n").is_err());
}

#[test]
fn syntax_errors_have_the_true_line_and_a_remedy() {
    for (text, line, words) in [
        ("a:\n\tb: 1\n", 2, "indent with spaces"),
        ("a:\u{a0}1\nb: 1\n", 2, "no-break space"),
        ("```yaml\na: 1\n```\n", 1, "remove the lines with ```"),
        ("a: 1\nb: c: d\n", 2, "put a value that contains \": \" in quotes"),
        ("a:\n  b: 1\n c: 2\n", 3, "check the indentation"),
        ("a: 1\nb: {c: 1\nd: 2\n", 3, "flow mapping that begins on line 2"),
        ("a: 1\nb: 'c\nd: 2", 3, "quoted scalar that begins on line 2"),
        ("a: 1\nb: \"C:\\dir\"\n", 2, "single quotes"),
        ("a: 1\nb: *c\n", 2, "begins with * in quotes"),
        ("a: 1\nb: &c$d\n", 2, "begins with !, & or * in quotes"),
        ("a: 1\nb: !c^d\n", 2, "begins with !, & or * in quotes"),
        ("a: 1\nb: @c\n", 2, "put the value in quotes"),
        ("a: 1\nb: [fd00::, c]\n", 2, "put the value in quotes"),
        ("a: 1\nb: [!c, d]\n", 2, "begins with ! in quotes"),
        ("a: 1\nb: \u{1b}[0m\n", 2, "control characters"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("line {line}: invalid YAML: ")) && error.contains(words),
            "{text:?}: {error}"
        );
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    name: String,
    port: u16,
    enabled: bool,
    labels: BTreeMap<String, String>,
    rules: Vec<Rule>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Rule {
    level: Level,
}

#[derive(Debug, PartialEq, Deserialize)]
enum Level {
    Low,
    High,
}

#[test]
fn types_are_filled_as_go_fills_them() {
    let read: Settings = from_str("name: 007\nport: 0x50\nenabled: Yes\nlabels: {a: 1.10, b: }\nrules:\n").unwrap();
    let labels = [("a".to_owned(), "1.10".to_owned()), ("b".to_owned(), String::new())].into();
    assert_eq!(read, Settings { name: "007".to_owned(), port: 80, enabled: true, labels, rules: Vec::new() });
    assert_eq!(from_str::<Settings>("").unwrap(), Settings::default());
}

#[test]
fn type_errors_name_line_and_key_but_no_type_and_no_value() {
    for (text, error) in [
        ("secret", "line 1: expected a mapping, found a string"),
        ("\nname: [secret]", "line 2: name: expected a string, found a list"),
        ("port: '80'", "line 1: port: expected a whole number without quotes, found a string"),
        ("port: 70000", "line 1: port: expected a whole number from 0 to 65535"),
        ("enabled: 1", "line 1: enabled: expected true or false without quotes, found a number"),
        ("rules: {level: Low}", "line 1: rules: expected a list, found a mapping"),
        ("rules:\n- level: Low\n- secret", "line 3: rules[1]: expected a mapping, found a string"),
        ("rules:\n- {}", "line 2: rules[0]: the key level is required"),
        ("rules:\n- level: low", "line 2: rules[0].level: unknown value \"low\"; expected one of Low, High"),
        ("name: a\nPort:", "line 2: Port: unknown key; expected one of name, port, enabled, labels, rules"),
    ] {
        assert_eq!(from_str::<Settings>(text).unwrap_err().to_string(), error);
    }
}

/// What would take minutes, hours or all memory if it cost more than its length.
#[test]
fn hostile_documents_are_read_or_refused_in_linear_time() {
    let (value, strict) = to_json("a: 1\n".repeat(200_000).as_bytes()).unwrap();
    assert_eq!(value, json!({ "a": 1 }));
    let strict = strict.unwrap();
    assert!(strict.starts_with("yaml: unmarshal errors:\n  line 2: key \"a\" already set in map\n  line 3: key"));
    assert_eq!(strict.lines().count(), 1 + MAX_DUPLICATES);
    let error = |text: String| to_json(text.as_bytes()).unwrap_err();
    for opening in ["[", "{", "- ", "? "] {
        assert_eq!(error(opening.repeat(1 << 20)), "yaml: line 1: exceeded max depth of 127");
    }
    let tags = (0..100_000).map(|n| format!("%TAG !a{n}! tag:x\n")).collect::<String>();
    assert!(error(tags + "--- a").contains("%TAG directives"));
}

#[test]
fn depth_and_collections_are_bounded_also_through_aliases() {
    let nested = |depth: usize, inner: &str| format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth));
    assert!(
        to_json(nested(MAX_DEPTH, "").as_bytes()).is_ok() && to_json(nested(MAX_DEPTH + 1, "").as_bytes()).is_err()
    );
    let aliased = format!("- &a {}\n- {}", nested(100, ""), nested(100, "*a"));
    assert_eq!(to_json(aliased.as_bytes()).unwrap_err(), "yaml: line 2: exceeded max depth of 127");
    let lists =
        |count: usize| format!("- &a [[1], [1]]\n{}{}", "- *a\n".repeat(21_000), "- [1]\n".repeat(count - 63_004));
    assert!(to_json(lists(MAX_COLLECTIONS).as_bytes()).is_ok());
    assert!(to_json(lists(MAX_COLLECTIONS + 1).as_bytes()).unwrap_err().contains("more than 65536 mappings and lists"));
}

#[test]
fn aliases_multiply_only_so_much() {
    let mut laughs = "a0: &a0 [ha, ha, ha, ha, ha, ha, ha, ha, ha]\n".to_owned();
    for n in 1..10 {
        let before = format!("*a{}", n - 1);
        laughs += &format!("a{n}: &a{n} [{}]\n", vec![before; 9].join(", "));
    }
    assert_eq!(to_json(laughs.as_bytes()).unwrap_err(), "yaml: document contains excessive aliasing");
    // Few values, much text.
    let long = format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(1000));
    assert_eq!(to_json(long.as_bytes()).unwrap_err(), "yaml: document contains excessive aliasing");
    let honest = "base: &base { image: i, env: [a, b] }\nfirst: *base\nsecond: *base\n";
    let value = json!({ "image": "i", "env": ["a", "b"] });
    let all = json!({ "base": value, "first": value, "second": value });
    assert_eq!(to_json(honest.as_bytes()).unwrap(), (all, None));
}

#[test]
fn brackets_in_texts_are_no_nesting() {
    let script = format!("script: |\n{}", "  printf '\\033[31m {'\n".repeat(20_000));
    assert!(to_json(script.as_bytes()).is_ok());
}
