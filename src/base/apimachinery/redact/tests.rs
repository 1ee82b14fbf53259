use super::*;

/// Each has `s3cret` in the place of a value.
const MESSAGES: [(&str, &str); 24] = [
    ("helm: «a \"s3cret\" b»; retrying", "helm: <hidden>; retrying"),
    (r#"a: Invalid value: "x\"s3cret\\": too long"#, r#"a: Invalid value: "<hidden>": too long"#),
    (
        r#"data[s3cret]: Invalid value: "s3cret": not 's3cret'"#,
        r#"data[<hidden>]: Invalid value: "<hidden>": not '<hidden>'"#,
    ),
    (r#"t: Invalid value: {"a":["}]\"",{"é":"s3cret"}]}: immutable"#, "t: Invalid value: <hidden>: immutable"),
    (
        r#"[a: Unsupported value: "s3cret", b: Invalid value: -12]"#,
        r#"[a: Unsupported value: "<hidden>", b: Invalid value: <hidden>]"#,
    ),
    ("yaml: unknown anchor 's3cret' referenced", "yaml: unknown anchor '<hidden>' referenced"),
    (r#"invalid type: string "s3cret", expected a map"#, r#"invalid type: string "<hidden>", expected a map"#),
    ("unknown variant `s3cret`, expected `a`", "unknown variant `<hidden>`, expected `a`"),
    ("webhook \"w\" denied the request: no\ns3cret", "webhook \"w\" denied the request: <hidden>"),
    ("Liveness probe failed: s3cret", "Liveness probe failed: <hidden>"),
    ("command 'db s3cret' exited with 1: s3cret", "command '<hidden>"),
    (r#"exec: "/db -p s3cret": stat /db -p s3cret: is a directory"#, r#"exec: "/db <hidden>: is a directory"#),
    (r#"exec: "KEY=s3cret": odd"#, r#"exec: "KEY=<hidden>"#),
    ("executable file `db s3cret` not found in $PATH", "executable file `db <hidden> not found in $PATH"),
    (r#"Get "http://a:1/b?key=a s3cret": EOF"#, r#"Get "http://a:1/b?<hidden>": EOF"#),
    (r#"--node-label "s3cret": expected a=b"#, r#"--node-label "<hidden>": expected a=b"#),
    (r#"/c: line 3: kubelet-arg v "s3cret": no"#, r#"/c: line 3: kubelet-arg v "<hidden>": no"#),
    (r#"annotation a/b is "s3cret" but must be c"#, r#"annotation a/b is "<hidden>" but must be c"#),
    (r#"middleware "s3cret" must be written as a"#, r#"middleware "<hidden>" must be written as a"#),
    ("GET https://me:s3cret@host/a?sig=s3cret failed", "GET https://<hidden>@host/a?<hidden> failed"),
    (
        r#"default image tag "a s3cret": couldn't parse image name "a s3cret": repository name (A) s3cret) must be lowercase"#,
        r#"default image tag "<hidden>": couldn't parse image name "<hidden>": repository name (<hidden>) must be lowercase"#,
    ),
    (
        r#"error converting fieldPath: field label not supported: a"s3cret"#,
        "error converting fieldPath: field label not supported: <hidden>",
    ),
    ("image pull secrets (a, bob:) s3cret); attempting to pull", "image pull secrets (<hidden>); attempting to pull"),
    ("mount -o password=s3cret failed", "mount -o password=<hidden> failed"),
];

#[test]
fn values_are_hidden_and_the_rest_of_the_message_stays() {
    for (message, expected) in MESSAGES {
        assert_eq!(hide(message), expected);
    }
}

#[test]
fn values_stay_hidden_when_a_log_escapes_them() {
    for (message, _) in MESSAGES {
        let once = message.escape_debug().to_string();
        for escaped in [format!("{message:?}"), serde_json::to_string(&once).unwrap(), once] {
            let shown = hide(&escaped);
            assert!(!shown.contains("s3cret"), "{shown}");
        }
    }
}

#[test]
fn values_stay_hidden_when_a_limit_cuts_them_off() {
    let is_delimited = |message: &&str| !message.starts_with("data[") && !message.starts_with("GET");
    for message in MESSAGES.iter().map(|(message, _)| *message).filter(is_delimited) {
        for (end, _) in message.char_indices() {
            let shown = hide(&format!("{}...", &message[..end]));
            assert!(!shown.contains("s3c"), "{shown}");
        }
    }
}

#[test]
fn names_and_causes_are_no_values() {
    for message in [
        r#"exec: "/bin/app": permission denied"#,
        r#"Failed to pull image "nginx:1": the Secret "db" has no key "user""#,
        r#"--resolv-conf "/etc/a" does not exist; Get "http://a/b": EOF"#,
        r#"limit "1024Mi" of kind "StatefulSet" on "linux/arm64" at "2027-01-04T08:00:00Z"; gate="IPv6DualStack""#,
        "a: Invalid value: must be set; the container is not ready",
        "read the token: no bearer token for https://host/app@sha256:00 in secrets=3, é=\"é\" Basic",
    ] {
        assert_eq!(hide(message), message);
    }
}

#[test]
fn a_generated_word_in_quotes_is_hidden_after_any_wording() {
    let message = r#"user "app" cannot log in with 'a-Xk29fL', because a-Xk29fL has expired"#;
    assert_eq!(hide(message), r#"user "app" cannot log in with '<hidden>', because <hidden> has expired"#);
}

#[test]
fn the_item_of_a_refused_list_is_hidden_and_the_example_stays() {
    let message = r#"--eviction-hard "a<1,b<xyz": "xyz" must be such as "10%""#;
    assert_eq!(hide(message), r#"--eviction-hard "<hidden>": "<hidden>" must be such as "10%""#);
}

#[test]
fn a_value_is_hidden_where_it_is_repeated_without_its_escapes() {
    let message = r#"a: Invalid value: "b\"s3cret": b"s3cret is odd"#;
    assert_eq!(hide(message), r#"a: Invalid value: "<hidden>": b"<hidden> is odd"#);
}

#[test]
fn a_reference_is_hidden_unless_it_looks_like_a_name() {
    for (form, name, value) in [
        (r#"secret "@" not found"#, "db-1", "bob:abc"),
        ("image pull secrets (@); attempting to pull", "a, b.c", "a, bob:abc"),
        ("couldn't find key @ in Secret a/b", "DB_PASSWORD", "Xk2f"),
        ("references non-existent secret key: @", "tls.crt", "abc123"),
        (r#"the Secret "db" has no key "@""#, "user", "abc123"),
    ] {
        assert_eq!(hide(&form.replace('@', name)), form.replace('@', name));
        assert_eq!(hide(&form.replace('@', value)), form.replace('@', HIDDEN));
    }
}

#[test]
fn a_value_cannot_end_its_mark() {
    assert_eq!(hide(&format!("a {} b", mark("x» s3cret\ns3cret"))), "a <hidden> b");
    assert_eq!(mark("a\nb").lines().count(), 1);
}

#[test]
fn only_keys_that_may_be_values_are_marked() {
    for key in ["replicaz", "etcd-s3-buket", "apps/v1beta1", "imagePullPolicy"] {
        assert_eq!(mark_key(key), key);
    }
    for key in ["password:abc", "token abc", "abc123", "Xk2f"] {
        assert_eq!(hide(&mark_key(key)), HIDDEN);
    }
}

#[test]
fn whatever_has_the_form_of_a_credential_is_hidden() {
    let join = format!("K10{}::server:s3cr3t", "0".repeat(64));
    let [begin, end] = ["BEGIN", "END"].map(|word| format!("-----{word} EC PRIVATE KEY-----"));
    for (text, expected) in [
        (format!("a {begin}\n12:00 x[1]: AAAA\n{end} b"), format!("a {begin}<hidden>{end} b")),
        (format!(r#""{begin}\nAAAA\nBB..." b"#), format!(r#""{begin}<hidden>..." b"#)),
        (format!("12:00 x[1]: AAAA\n{end} b"), format!("<hidden>{end} b")),
        (format!("with {join} to"), "with <hidden> to".to_owned()),
    ] {
        assert_eq!(hide(&text), expected);
    }
    for (text, expected) in [
        ("é eyJhbGci.eyJzdWIi.c2ln-_x é", "é <hidden> é"),
        ("data: LS0tLS1CRUdJTiBF+a/b== x", "data: <hidden> x"),
        ("abcdef.0123456789abcdef.", "<hidden>"),
        ("id AKIAIOSFODNN7EXAMPLE", "id <hidden>"),
        ("Authorization: Bearer 0123456789abcdef x", "Authorization: Bearer <hidden> x"),
        ("--db-password=abc API_KEY='a b' c", "--db-password=<hidden> API_KEY='<hidden>' c"),
        (r#"{\"token\": \"a b\", "secret":"c"}"#, r#"{\"token\": \"<hidden>\", "secret":"<hidden>"}"#),
    ] {
        assert_eq!(hide(text), expected);
    }
}
