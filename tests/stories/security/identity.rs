//! Users whom somebody else authenticates or authorizes: OIDC issuers and webhooks.

use std::process::Stdio;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_auth::jwt::SigningKey;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::assert_eventually;
use crate::harness::{Host, Server, run};
use crate::https::{self, Https};

/// A file with this content, and the flag that names it.
pub fn file_flag(flag: &str, content: impl ToString) -> (NamedTempFile, String) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, content.to_string()).unwrap();
    let flag = format!("--{flag}={}", file.path().display());
    (file, flag)
}

/// Requests a path with a token, or anonymously with an empty one.
fn request(server: &Server, token: &str, path: &str, more: &[&str]) -> Value {
    let mut curl = server.host.command("curl");
    // Over HTTP/2, curl 7 may fail when a refusal arrives before it has sent the body.
    curl.arg("--http1.1");
    curl.args(["-sS", "--max-time", "60", "--cacert"]).arg(server.data_dir().join("server/tls/server-ca.crt"));
    if !token.is_empty() {
        curl.args(["-H", &format!("Authorization: Bearer {token}")]);
    }
    serde_json::from_slice(&run(curl.args(more).arg(format!("https://127.0.0.1:6443{path}"))).stdout).unwrap()
}

/// Whom the server takes the holder of a token for, or its refusal.
pub fn whoami(server: &Server, token: &str) -> Result<Value, String> {
    let post = ["-H", "Content-Type: application/json", "-d", "{}"];
    let review = request(server, token, "/apis/authentication.k8s.io/v1/selfsubjectreviews", &post);
    review["status"].get("userInfo").cloned().ok_or_else(|| review["code"].to_string())
}

/// Asserts that a server does not start with further flags, and why.
pub fn assert_refused(server: &Server, flags: &[&str], expected: &str) {
    let error = String::from_utf8(server.command().args(flags).output().unwrap().stderr).unwrap();
    assert!(error.contains(expected), "{flags:?}: {error}");
}

struct Issuer {
    url: String,
    ca: String,
    key: Arc<Mutex<SigningKey>>,
}

impl Issuer {
    fn start(host: &Host) -> Issuer {
        let key = Arc::new(Mutex::new(SigningKey::generate().unwrap()));
        let published = key.clone();
        let server = https::serve(host, None, None, move |request| {
            let url = format!("https://{}", request.headers["host"]);
            Some(match request.target.as_str() {
                "/.well-known/openid-configuration" => json!({ "issuer": url, "jwks_uri": format!("{url}/keys?a=b") }),
                "/keys?a=b" => json!({ "keys": [published.lock().jwk()] }),
                _ => Value::Null,
            })
        });
        let ca = String::from_utf8(STANDARD.decode(server.ca_bundle).unwrap()).unwrap();
        Issuer { url: format!("https://{}", server.address), ca, key }
    }

    fn token(&self, patch: Value) -> String {
        let claims = json!({ "iss": self.url, "aud": "k8s", "exp": 1u64 << 33, "sub": "jane", "roles": "a,b" });
        self.key.lock().sign(&coracle_schema::patch::merge(claims, patch)).unwrap()
    }
}

fn kubeconfig(webhook: &Https) -> Value {
    let cluster =
        json!({ "server": format!("https://{}", webhook.address), "certificate-authority-data": webhook.ca_bundle });
    json!({
        "current-context": "c", "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u" } }],
        "clusters": [{ "name": "c", "cluster": cluster }], "users": [{ "name": "u", "user": { "token": "apiserver" } }],
    })
}

#[test]
fn id_tokens_are_mapped_by_a_file_that_is_reloaded_and_follow_the_issuers_keys() {
    let host = Host::new();
    let issuer = Issuer::start(&host);
    let mut config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": { "url": issuer.url, "audiences": ["k8s"], "certificateAuthority": issuer.ca },
            "claimValidationRules": [{ "expression": "claims.?active.orValue(true) == true" }],
            "claimMappings": {
                "username": { "expression": "'id:' + claims.sub" }, "groups": { "expression": "claims.roles.split(',')" },
                "uid": { "claim": "sub" }, "extra": [{ "key": "example.com/client", "valueExpression": "claims.aud" }],
            },
        }],
    });
    let (file, flag) = file_flag("authentication-config", &config);
    let server = Server::start_on(host, &["--disable-agent", &flag]);
    let token = issuer.token(json!({}));
    let (groups, extra) = (["a", "b", "system:authenticated"], json!({ "example.com/client": ["k8s"] }));
    assert_eq!(
        whoami(&server, &token),
        Ok(json!({ "username": "id:jane", "uid": "jane", "groups": groups, "extra": extra }))
    );
    assert_eq!(request(&server, &token, "/api/v1/secrets", &[])["code"], 403);
    for wrong in [json!({ "active": false }), json!({ "exp": 1 }), json!({ "iss": "https://other" })] {
        assert_eq!(whoami(&server, &issuer.token(wrong)), Err("401".into()));
    }
    assert_refused(&server, &["--oidc-client-id=a"], "cannot be combined with the --oidc-* flags");

    *issuer.key.lock() = SigningKey::generate().unwrap();
    let renewed = issuer.token(json!({}));
    assert_eventually!(60, "the new key is accepted", whoami(&server, &renewed));
    assert_eq!(whoami(&server, &token), Err("401".into()));

    std::fs::write(&file, "kind: Wrong").unwrap();
    assert_eventually!(
        60,
        "the wrong file is reported",
        server.log().find("failed to reload the configuration").ok_or(String::new())
    );
    whoami(&server, &renewed).unwrap();

    // The cluster's own keys are published to everybody.
    let role = "--clusterrole=system:service-account-issuer-discovery";
    server.kubectl(&["create", "clusterrolebinding", "public", role, "--group=system:unauthenticated"]);
    assert_eq!(request(&server, "", "/openid/v1/jwks", &[])["code"], 403, "a role alone opens nothing");
    config["anonymous"] = json!({ "enabled": true, "conditions": [{ "path": "/openid/v1/jwks" }] });
    config["jwt"] = json!([]);
    std::fs::write(&file, config.to_string()).unwrap();
    assert_eventually!(60, "the issuer is gone", whoami(&server, &renewed).err().ok_or(String::new()));
    assert_eq!(request(&server, "", "/openid/v1/jwks", &[])["keys"][0]["alg"], "ES256");
    assert_eq!(request(&server, "", "/version", &[])["code"], 401);
}

#[test]
fn the_flags_of_a_k3s_configuration_set_up_oidc_and_both_webhooks() {
    let (host, reviewed) = (Host::new(), Arc::new(Mutex::new(Vec::new())));
    let (issuer, seen) = (Issuer::start(&host), reviewed.clone());
    let webhook = https::serve(&host, None, None, move |request| {
        assert_eq!(request.headers["authorization"], "Bearer apiserver");
        let (spec, user) = (&request.body["spec"], json!({ "username": "bob", "groups": ["ops"] }));
        seen.lock().extend(spec["token"].as_str().map(str::to_owned));
        let status = match spec["token"].as_str() {
            Some("elsewhere") => json!({ "authenticated": true, "user": user, "audiences": ["vault"] }),
            Some(token) => json!({ "authenticated": token == "good", "user": user }),
            None => json!({ "allowed": spec["group"][0] == "ops" }),
        };
        Some(json!({ "status": status }))
    });
    let ((_a, ca), (_b, authn), (_c, authz)) = (
        file_flag("oidc-ca-file", &issuer.ca),
        file_flag("authentication-token-webhook-config-file", kubeconfig(&webhook)),
        file_flag("authorization-webhook-config-file", kubeconfig(&webhook)),
    );
    let url = format!("oidc-issuer-url={}", issuer.url);
    let arguments = [
        &ca,
        &authn,
        &authz,
        &url,
        "oidc-client-id=k8s",
        "oidc-signing-algs=RS256,ES256",
        "oidc-groups-claim=roles",
        "oidc-groups-prefix=id:",
        "oidc-required-claim=hd=x",
        "authorization-mode=Node,RBAC,Webhook",
        "anonymous-auth=false",
    ];
    let (_file, flag) = file_flag("config", json!({ "kube-apiserver-arg": arguments }));
    let server = Server::start_on(host, &["--disable-agent", &flag]);

    assert_eq!(whoami(&server, "good").unwrap()["username"], "bob");
    assert_eq!(request(&server, "good", "/api/v1/secrets", &[])["kind"], "SecretList");
    let own = server.kubectl(&["create", "serviceaccount", "own", "-o", "jsonpath={.metadata.name}"]);
    let for_vault = server.kubectl(&["create", "token", &own, "--audience=vault"]);
    for token in ["bad", "elsewhere", &for_vault] {
        assert_eq!(whoami(&server, token), Err("401".into()));
    }
    assert_eq!(*reviewed.lock(), ["good", "bad", "elsewhere"]);

    let token = issuer.token(json!({ "hd": "x", "roles": ["ops"] }));
    let expected = json!({ "username": format!("{}#jane", issuer.url), "groups": ["id:ops", "system:authenticated"] });
    assert_eq!(whoami(&server, &token), Ok(expected));
    assert_eq!(request(&server, &token, "/api/v1/secrets", &[])["code"], 403);
    assert_eq!(whoami(&server, &issuer.token(json!({}))), Err("401".into()));
    assert_eq!(request(&server, "", "/version", &[])["code"], 401);
    assert_refused(&server, &["--authorization-mode=AlwaysAllow"], "invalid value 'AlwaysAllow'");
}

#[test]
fn a_webhook_in_front_of_rbac_denies_allows_and_fails_by_its_policy() {
    let host = Host::new();
    let webhook = https::serve(&host, None, None, |request| {
        let spec = &request.body["spec"];
        let status = match spec["resourceAttributes"]["resource"].as_str() {
            Some("secrets") => json!({ "denied": true, "reason": "not today" }),
            Some("services") => return None,
            _ => json!({ "allowed": spec["user"] == "guest" }),
        };
        Some(json!({ "status": status }))
    });
    let (connection, _) = file_flag("", kubeconfig(&webhook));
    let config = |policy: &str, timeout: &str| {
        let webhook = json!({
            "timeout": timeout, "subjectAccessReviewVersion": "v1", "failurePolicy": policy,
            "connectionInfo": { "type": "KubeConfigFile", "kubeConfigFile": connection.path() },
            "matchConditions": [
                { "expression": "has(request.resourceAttributes)" },
                { "expression": "request.resourceAttributes.namespace == 'default'" },
                { "expression": "!request.user.startsWith('system:')" },
            ],
        });
        json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": [
            { "type": "Webhook", "name": "guard", "webhook": webhook },
            { "type": "Node", "name": "node" }, { "type": "RBAC", "name": "rbac" },
        ] })
        .to_string()
    };
    let (file, flag) = file_flag("authorization-config", config("Deny", "30s"));
    let server = Server::start_on(host, &["--disable-agent", &flag]);
    let kubectl = |line: &str| server.kubectl_try(&line.split(' ').collect::<Vec<_>>());
    kubectl("create clusterrolebinding jane --clusterrole=cluster-admin --user=jane").unwrap();

    assert!(kubectl("get secrets --as=jane").unwrap_err().contains("not today"));
    assert!(kubectl("auth can-i list secrets --as=jane").is_err());
    assert!(kubectl("get pods --as=nobody").unwrap_err().contains("Forbidden"));
    for allowed in ["get secrets", "get pods --as=jane", "get secrets -n kube-system --as=jane", "get pods --as=guest"]
    {
        kubectl(allowed).unwrap();
    }
    // Admission asks the webhook for `escalate`.
    kubectl("create role r --verb=get --resource=pods --as=guest").unwrap();

    for (reloads, policy) in [(1, "Deny"), (2, "NoOpinion")] {
        std::fs::write(&file, config(policy, "100ms")).unwrap();
        assert_eventually!(
            60,
            "a reload",
            server.log().matches("configuration reloaded").nth(reloads - 1).map(drop).ok_or(String::new())
        );
        assert_eventually!(
            60,
            "the failure policy decides",
            match kubectl("get services --as=jane") {
                Ok(_) if policy == "NoOpinion" => Ok(()),
                Err(why) if policy == "Deny" && why.contains("webhook \"guard\" failed") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        );
    }
    let (_open, flag) = file_flag("authorization-config", config("Deny", "1s").replace("RBAC", "AlwaysAllow"));
    assert_refused(&server, &[&flag], "authorizers[2].type \"AlwaysAllow\": expected one of");
}

#[test]
fn the_slow_tokens_of_one_client_delay_no_login_of_another() {
    static HELD: Mutex<usize> = Mutex::new(0);
    let host = Host::new();
    let webhook = https::serve(&host, None, None, |request| {
        if request.body["spec"]["token"] == "slow" {
            *HELD.lock() += 1;
            return None;
        }
        Some(json!({ "status": { "authenticated": true, "user": { "username": "bob" } } }))
    });
    let (_file, flag) = file_flag("authentication-token-webhook-config-file", kubeconfig(&webhook));
    let server = Server::start_on(host, &["--disable-agent", &flag]);
    // On a busy machine the slow calls can time out first, and the round is repeated.
    let mut round = 0;
    assert_eventually!(60, "a login overtakes 64 slow calls", {
        round += 1;
        let codes = NamedTempFile::new().unwrap();
        let mut curl = server.host.command("curl");
        curl.args(["-sk", "--no-progress-meter", "--parallel", "--parallel-max", "64", "--interface", "127.0.0.2"]);
        curl.args(["-H", "Authorization: Bearer slow", "-w", "%{stderr}%{http_code} "]);
        curl.arg("https://127.0.0.1:6443/api?n=[1-64]").stdout(Stdio::null()).stderr(codes.reopen().unwrap());
        let mut slow = curl.spawn().unwrap();
        assert_eventually!(60, "the calls arrive", (*HELD.lock() >= 64 * round).then_some(()).ok_or_else(String::new));
        let login = whoami(&server, &format!("good-{round}"));
        let ended = std::fs::read_to_string(&codes).unwrap();
        slow.kill().unwrap();
        slow.wait().unwrap();
        login?;
        if ended.is_empty() { Ok(()) } else { Err(ended) }
    });
}
