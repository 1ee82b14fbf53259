//! Kinds that users define.

use crate::assert_eventually;
use crate::harness::Server;

const DEFINITION: &str = r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: boats.harbour.example
spec:
  group: harbour.example
  scope: Namespaced
  names: {plural: boats, singular: boat, kind: Boat, shortNames: [bt], categories: [all]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.oars, statusReplicasPath: .status.oars}
    additionalPrinterColumns:
    - {name: Oars, type: integer, jsonPath: .spec.oars}
    schema:
      openAPIV3Schema:
        type: object
        description: A boat floats.
        properties:
          spec:
            type: object
            description: What the boat is like.
            required: [name]
            x-kubernetes-validations:
            - {rule: self.oars % 2 == 0, message: oars come in pairs}
            properties:
              name: {type: string, maxLength: 20, description: What is painted on it.}
              oars: {type: integer, default: 2, minimum: 0}
          status:
            type: object
            properties:
              oars: {type: integer}
";

fn boat(name: &str, spec: &str) -> String {
    format!("apiVersion: harbour.example/v1\nkind: Boat\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

#[test]
fn a_defined_kind_lives_like_any_other() {
    let mut server = Server::start(&["--disable-agent"]);
    server.apply(DEFINITION);
    server.kubectl(&["wait", "crd/boats.harbour.example", "--for=condition=Established", "--timeout=60s"]);
    server.apply(&boat("coracle", "name: One"));
    let refused = server.apply_try(&boat("gig", "name: Two, oars: 3")).unwrap_err();
    assert!(refused.contains("oars come in pairs"), "{refused}");
    let refused = server.apply_try(&boat("gig", "name: Two, sails: 3")).unwrap_err();
    assert!(refused.contains(r#"unknown field "spec.sails""#), "{refused}");

    let table = server.kubectl(&["get", "bt"]);
    let row: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(row, [["NAME", "OARS"], ["coracle", "2"]]);
    assert!(server.kubectl(&["get", "all"]).contains("boat.harbour.example/coracle"));
    assert!(server.kubectl(&["explain", "boat.spec.name"]).contains("What is painted on it."));
    assert!(server.kubectl(&["api-resources", "--api-group=harbour.example"]).contains("Boat"));
    server.kubectl(&["scale", "boat/coracle", "--replicas=4"]);
    assert_eq!(server.kubectl(&["get", "boat", "coracle", "-o", "jsonpath={.spec.oars}"]), "4");

    server.stop();
    server.start_again();
    assert_eq!(server.kubectl(&["get", "boat", "coracle", "-o", "jsonpath={.spec.name}"]), "One");
    server.kubectl(&["delete", "crd", "boats.harbour.example", "--timeout=60s"]);
    assert!(server.kubectl_try(&["get", "boats"]).is_err());
    // Its objects went with it.
    server.apply(DEFINITION);
    server.kubectl(&["wait", "crd/boats.harbour.example", "--for=condition=Established", "--timeout=60s"]);
    assert_eq!(server.kubectl(&["get", "boats", "-o", "name"]), "");
}

#[test]
fn a_quota_follows_a_kind_that_is_defined_again() {
    let server = Server::start(&["--disable-agent"]);
    let has_used = |wanted: &str| {
        let used = server.kubectl(&["get", "quota/q", "-o=jsonpath={.status.used.*}"]);
        if used == wanted { Ok(()) } else { Err(used) }
    };
    for _ in 0..2 {
        server.apply(DEFINITION);
        assert_eventually!(60, "the kind", server.apply_try(&boat("coracle", "name: One")));
        server.kubectl(&["create", "quota", "q", "--hard=count/boats.harbour.example=1"]);
        assert_eventually!(60, "the count", has_used("1"));
        // Past the recount that follows every change of a quota, which would hide a deletion that nobody watches.
        std::thread::sleep(std::time::Duration::from_secs(6));
        server.kubectl(&["delete", "boat", "coracle"]);
        assert_eventually!(60, "the freed count", has_used("0"));
        server.kubectl(&["delete", "quota/q", "crd/boats.harbour.example"]);
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}
