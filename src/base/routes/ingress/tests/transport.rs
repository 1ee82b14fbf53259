//! Connections to backends while all switches are on.

use super::*;
use crate::table::{Origin, Pem, Reuse, Trust};

/// The Service `a/web` has TLS and names `transport`.
fn new_cluster(transport: &str) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.objects.insert(Kind::Settings, Arc::new(crate::cluster::of_new_cluster(&json!({}))));
    let metadata = json!({"annotations": {format!("{TRAEFIK}service.serverstransport"): transport}});
    let spec = json!({"ports": [{"name": "https", "port": 80}]});
    cluster.put(Kind::Service, "a/web", json!({"metadata": metadata, "spec": spec})).certificate("a/ca", "web");
    cluster
}

#[test]
fn a_server_outside_the_cluster_goes_unverified_by_default_only_on_a_private_path() {
    for class in ["nginx", "coracle"] {
        for (server, expected) in [
            ("sso.provider.net", Trust::UnlessPrivate(Pem::default())),
            ("198.51.100.7", Trust::UnlessPrivate(Pem::default())),
            ("web.a.svc", Trust::Unverified),
            ("absent.a.svc", Trust::Unverified),
        ] {
            let trust_of = |ingress: Ingress| {
                let mut cluster = new_cluster("");
                let spec = json!({"type": "ExternalName", "externalName": server});
                cluster.put(Kind::Service, "a/alias", json!({"spec": spec}));
                let served = cluster.ingress("a/web", ingress).compile();
                let route = served.route("h.test/");
                let auth = route.filters.iter().find_map(|filter| match filter {
                    Filter::ExternalAuth(auth) => Some(&auth.backend),
                    _ => None,
                });
                auth.unwrap_or(&route.backends[0]).tls.as_ref().unwrap().trust.clone()
            };
            let alias = || rule("h.test/=alias").class(class).nginx("backend-protocol", "HTTPS");
            assert_eq!(trust_of(alias()), expected, "{class} {server}");
            let declined = || alias().nginx("proxy-ssl-verify", "off");
            assert_eq!(trust_of(declined()), Trust::Unverified, "{class} {server}");
            let url = format!("https://{server}:80/auth");
            assert_eq!(trust_of(declined().nginx("auth-url", &url)), expected, "{class} {url}");
        }
    }
}

#[test]
fn a_backend_is_verified_where_its_controller_verifies_it() {
    let web = |class| rule("h.test/=web").class(class).nginx("backend-protocol", "HTTPS");
    let with_ca = |class| web(class).nginx("proxy-ssl-secret", "ca");
    for (ingress, transport, is_verified) in [
        (web("nginx"), "", false),
        (with_ca("nginx"), "", false),
        (with_ca("nginx").nginx("proxy-ssl-verify", "on"), "a-skip@kubernetescrd", true),
        (with_ca("coracle"), "", true),
        (web("traefik").nginx("proxy-ssl-verify", "off"), "", true),
        (web("traefik"), "a-skip@kubernetescrd", false),
        (web("traefik"), "a-private@kubernetescrd", true),
    ] {
        let mut cluster = new_cluster(transport);
        cluster.put(Kind::ServersTransport, "a/skip", json!({"spec": {"insecureSkipVerify": true}}));
        cluster.put(Kind::ServersTransport, "a/private", json!({"spec": {"rootCAs": [{"secret": "ca"}]}}));
        let served = cluster.ingress("a/web", ingress.clone()).compile();
        let tls = served.route("h.test/").backends[0].tls.as_ref().unwrap();
        assert_eq!(tls.trust != Trust::Unverified, is_verified, "{transport} {}", ingress.object);
    }
}

#[test]
fn a_client_certificate_of_another_namespace_needs_consent() {
    for (annotations, outcome) in [(json!({}), "503"), (json!({"coracle.io/share-with": "a"}), "web")] {
        let mut cluster = new_cluster("b-mutual@kubernetescrd");
        let transport = json!({"metadata": {"annotations": annotations}, "spec": {"certificatesSecrets": ["own"]}});
        cluster.put(Kind::ServersTransport, "b/mutual", transport).certificate("b/own", "client");
        cluster.ingress("a/web", rule("h.test/=web")).compile().expect(&[("h.test/", outcome)]);
        let secret = Origin { kind: Kind::Secret, name: Name::new("b", "own") };
        assert_eq!(crate::References::of(&cluster.objects).contains(&secret), outcome == "web");
    }
}

#[test]
fn the_settings_of_both_controllers_select_the_reuse_of_connections() {
    let within = Reuse::Within(std::time::Duration::from_secs(2));
    for (spec, reuse, is_reported) in [
        (json!({"maxIdleConnsPerHost": -1}), Reuse::Never, false),
        (json!({"maxIdleConnsPerHost": -1, "forwardingTimeouts": {"idleConnTimeout": 2}}), Reuse::Never, false),
        (json!({"forwardingTimeouts": {"idleConnTimeout": "2s"}}), within, false),
        (json!({"maxIdleConnsPerHost": 7}), Reuse::Shared, true),
    ] {
        let mut cluster = new_cluster("a-own@kubernetescrd");
        cluster.put(Kind::ServersTransport, "a/own", json!({"spec": spec}));
        let served = cluster.ingress("a/web", rule("h.test/=web").class("traefik")).compile();
        assert_eq!(served.route("h.test/").backends[0].reuse, reuse, "{spec}");
        assert_eq!(served.problems("a/web").contains("has no effect"), is_reported, "{spec}");
    }
    let of_class = |class| rule("h.test/=web").class(class);
    let old = || of_class("nginx").nginx("proxy-http-version", "1.0");
    for (ingress, argument, reuse) in [
        (of_class("traefik"), "maxIdleConnsPerHost=-1", Reuse::Never),
        (of_class("traefik"), "forwardingTimeouts.idleConnTimeout=2s", within),
        (of_class("nginx"), "maxIdleConnsPerHost=-1", Reuse::Shared),
        (of_class("coracle").nginx("connection-proxy-header", "Close"), "maxIdleConnsPerHost=7", Reuse::Never),
        (old(), "maxIdleConnsPerHost=7", Reuse::Never),
        (old().nginx("connection-proxy-header", "keep-alive"), "maxIdleConnsPerHost=7", Reuse::Shared),
    ] {
        let values = json!({"additionalArguments": [format!("--serversTransport.{argument}")]});
        let mut cluster = Cluster::default();
        cluster.objects.insert(Kind::Settings, Arc::new(crate::cluster::of_new_cluster(&values)));
        let served = cluster.ingress("a/web", ingress.clone()).compile();
        assert_eq!(served.route("h.test/").backends[0].reuse, reuse, "{argument} {}", ingress.object);
    }
}

#[test]
fn the_annotations_of_ingress_nginx_select_the_reuse_of_connections_to_an_authentication_server() {
    for (name, value, reuse) in [
        ("auth-keepalive", "0", Reuse::Never),
        ("auth-keepalive", "8", Reuse::Shared),
        ("auth-keepalive-timeout", "2", Reuse::Within(std::time::Duration::from_secs(2))),
    ] {
        let ingress = rule("h.test/=web").nginx("auth-url", "http://web/").nginx(name, value);
        let served = Cluster::default().ingress("a/web", ingress).compile();
        let [Filter::ExternalAuth(auth)] = &served.route("h.test/").filters.to_vec()[..] else { panic!("{name}") };
        assert_eq!(auth.backend.reuse, reuse, "{name}");
        assert_eq!(served.problems("a/web"), "");
    }
}
