use super::*;
use std::collections::BTreeMap;

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

#[test]
fn matching() {
    let web = labels(&[("app", "web"), ("tier", "1")]);
    for (selector, expected) in [
        ("", true),
        ("app=web", true),
        ("app==web,tier", true),
        ("app!=web", false),
        ("missing!=x", true),
        ("app in (db, web)", true),
        ("app notin (db,web)", false),
        ("missing notin (a)", true),
        ("!missing", true),
        ("!app", false),
        ("tier>0", true),
        ("tier<1", false),
        ("app=", false),
        ("in in (in)", false),
    ] {
        assert_eq!(Selector::parse(selector).unwrap().matches(&web), expected, "{selector}");
    }
}

#[test]
fn long_selectors_match_as_short_ones() {
    let web = labels(&[("app", "web"), ("tier", "1")]);
    // More keys than are looked up one by one, and many requirements on one of them.
    let many = (0..100).map(|n| format!("!no{n},app!=x{n}")).collect::<Vec<_>>().join(",");
    for (selector, expected) in [
        ("app=web", true),
        ("app in (web,db),app in (web,x)", true),
        ("app in (web,db),app in (db,x)", false),
        ("missing", false),
        ("missing!=a", true),
        ("app!=web", false),
        ("!tier", false),
        ("tier>0,tier<2", true),
        ("tier>0,tier>1", false),
    ] {
        assert_eq!(Selector::parse(selector).unwrap().matches(&web), expected, "{selector}");
        let long = format!("{many},{selector}");
        assert_eq!(Selector::parse(&long).unwrap().matches(&web), expected, "many and {selector}");
    }
}

#[test]
fn errors_read_as_upstreams() {
    for (selector, text) in [
        ("a b", "unable to parse requirement: found 'b', expected: in, notin, =, ==, !=, gt, lt"),
        ("a,", "found '', expected: identifier after ','"),
        ("a in b", "unable to parse requirement: found 'b' expected: '('"),
        ("=a", "found '=', expected: !, identifier, or 'end of string'"),
        ("a=b c", "found 'c', expected: ',' or 'end of string'"),
        (
            "a>x",
            "unable to parse requirement: values[0]: Invalid value: \"x\": for 'Gt', 'Lt' operators, the value must be an integer",
        ),
    ] {
        assert_eq!(Selector::parse(selector).unwrap_err(), text, "{selector}");
    }
    let error = Selector::parse("a=-b").unwrap_err();
    assert!(error.starts_with(r#"unable to parse requirement: values[0][a]: Invalid value: "-b": a valid label"#));
    let error = Selector::parse("-a=b").unwrap_err();
    assert!(error.starts_with(r#"unable to parse requirement: <nil>: Invalid value: "-a": name part must"#), "{error}");
}

#[test]
fn selectors_are_written_as_they_are_queried() {
    let selector = serde_json::json!({"matchLabels": {"b": "1"}, "matchExpressions": [
        {"key": "a", "operator": "In", "values": ["y", "x"]}, {"key": "c", "operator": "DoesNotExist"}]});
    assert_eq!(format_json(&selector), "a in (x,y),b=1,!c");
    assert_eq!(format(&serde_json::from_value(selector).unwrap()), "a in (x,y),b=1,!c");
    assert_eq!(format_json(&serde_json::json!({"app": "web"})), "app=web");
}
