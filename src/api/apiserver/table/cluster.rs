//! How everything else is printed: network, nodes, access, policy.

use super::format::{
    age, first_of, flag, human_duration, items, labels, name, number, or, scalar, selector, since, some,
};
use super::{Column, Printer};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::ordering::Gather;
use coracle_storage::object::meta;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const AGE: Column = Column::text("Age");

pub const SERVICE: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Type"),
        Column::text("Cluster-IP"),
        Column::text("External-IP"),
        Column::text("Port(s)"),
        AGE,
        Column::wide("Selector"),
    ],
    cells: |service| {
        let ports: Vec<String> = items(service, "/spec/ports")
            .map(|port| {
                let (number_, protocol, node) =
                    (number(port, "/port"), text_at(port, "/protocol"), number(port, "/nodePort"));
                if node > 0 { format!("{number_}:{node}/{protocol}") } else { format!("{number_}/{protocol}") }
            })
            .collect();
        vec![
            name(service),
            json!(text_at(service, "/spec/type")),
            json!(or(text_at(service, "/spec/clusterIPs/0"), "<none>")),
            json!(external(service)),
            json!(or(&ports.join(","), "<none>")),
            age(service),
            json!(labels(service, "/spec/selector")),
        ]
    },
};

fn ingress_addresses(object: &Value) -> Vec<String> {
    let all: BTreeSet<&str> = items(object, "/status/loadBalancer/ingress")
        .map(|i| or(text_at(i, "/ip"), text_at(i, "/hostname")))
        .filter(|a| !a.is_empty())
        .gather();
    all.into_iter().map(str::to_owned).collect()
}

fn external(service: &Value) -> String {
    let given: Vec<String> =
        items(service, "/spec/externalIPs").filter_map(|a| a.as_str()).map(str::to_owned).collect();
    match text_at(service, "/spec/type") {
        "ClusterIP" | "NodePort" => or(&given.join(","), "<none>").to_owned(),
        "LoadBalancer" => {
            let all: Vec<String> = ingress_addresses(service).into_iter().chain(given).collect();
            or(&all.join(","), "<pending>").to_owned()
        }
        "ExternalName" => text_at(service, "/spec/externalName").to_owned(),
        _ => "<unknown>".to_owned(),
    }
}

pub const INGRESS: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Class"),
        Column::text("Hosts"),
        Column::text("Address"),
        Column::text("Ports"),
        AGE,
    ],
    cells: |ingress| {
        let hosts: Vec<String> =
            items(ingress, "/spec/rules").map(|r| text_at(r, "/host").to_owned()).filter(|h| !h.is_empty()).collect();
        let ports = if items(ingress, "/spec/tls").len() > 0 { "80, 443" } else { "80" };
        vec![
            name(ingress),
            json!(or(text_at(ingress, "/spec/ingressClassName"), "<none>")),
            json!(some(&hosts, 3, "*")),
            json!(ingress_addresses(ingress).join(",")),
            json!(ports),
            age(ingress),
        ]
    },
};

pub const INGRESS_CLASS: Printer = Printer {
    columns: &[Column::NAME, Column::text("Controller"), Column::text("Parameters"), AGE],
    cells: |class| {
        let parameters = class.pointer("/spec/parameters").map_or("<none>".to_owned(), |p| {
            let group = text_at(p, "/apiGroup");
            let dot = if group.is_empty() { "" } else { "." };
            format!("{}{dot}{group}/{}", text_at(p, "/kind"), text_at(p, "/name"))
        });
        let is_default = class["metadata"]["annotations"]["ingressclass.kubernetes.io/is-default-class"] == "true";
        let shown = if is_default { super::default_name(meta(class, "name")) } else { name(class) };
        vec![shown, json!(text_at(class, "/spec/controller")), json!(parameters), age(class)]
    },
};

pub const ENDPOINTS: Printer = Printer {
    columns: &[Column::NAME, Column::text("Endpoints"), AGE],
    cells: |endpoints| {
        const SHOWN: usize = 3;
        let (mut first, mut count) = (Vec::new(), 0);
        for subset in items(endpoints, "/subsets") {
            let addresses = || items(subset, "/addresses").map(|a| text_at(a, "/ip"));
            let ports = items(subset, "/ports").len();
            count += addresses().count() * ports.max(1);
            if ports == 0 {
                first.extend(addresses().take(SHOWN).map(str::to_owned));
            }
            for port in items(subset, "/ports").take(SHOWN) {
                let port = number(port, "/port");
                let pair = |a: &str| if a.contains(':') { format!("[{a}]:{port}") } else { format!("{a}:{port}") };
                first.extend(addresses().take(SHOWN).map(pair));
            }
            first.truncate(SHOWN);
        }
        vec![name(endpoints), json!(first_of(&first, count, "<none>")), age(endpoints)]
    },
};

pub const ENDPOINT_SLICE: Printer = Printer {
    columns: &[Column::NAME, Column::text("AddressType"), Column::text("Ports"), Column::text("Endpoints"), AGE],
    cells: |slice| {
        let ports: Vec<String> = items(slice, "/ports")
            .map(|p| match p.get("port").and_then(Value::as_i64) {
                Some(port) => port.to_string(),
                None => or(text_at(p, "/name"), "*").to_owned(),
            })
            .collect();
        let addresses: Vec<String> = items(slice, "/endpoints")
            .flat_map(|e| items(e, "/addresses"))
            .filter_map(|a| a.as_str().map(str::to_owned))
            .collect();
        vec![
            name(slice),
            json!(text_at(slice, "/addressType")),
            json!(some(&ports, 3, "<unset>")),
            json!(some(&addresses, 3, "<unset>")),
            age(slice),
        ]
    },
};

pub const NETWORK_POLICY: Printer = Printer {
    columns: &[Column::NAME, Column::text("Pod-Selector"), AGE],
    cells: |policy| vec![name(policy), json!(selector(policy, "/spec/podSelector")), age(policy)],
};

pub const SERVICE_CIDR: Printer = Printer {
    columns: &[Column::NAME, Column::text("CIDRs"), AGE],
    cells: |cidr| {
        let all: Vec<&str> = items(cidr, "/spec/cidrs").filter_map(Value::as_str).collect();
        vec![name(cidr), json!(all.join(",")), age(cidr)]
    },
};

pub const IP_ADDRESS: Printer = Printer {
    columns: &[Column::NAME, Column::text("ParentRef")],
    cells: |address| {
        let parent = address.pointer("/spec/parentRef").map_or("<none>".to_owned(), |p| {
            let mut parts = vec![
                coracle_apimachinery::status::qualified(text_at(p, "/group"), text_at(p, "/resource")).to_lowercase(),
            ];
            parts.extend(
                [text_at(p, "/namespace"), text_at(p, "/name")]
                    .into_iter()
                    .filter(|t| !t.is_empty())
                    .map(str::to_owned),
            );
            parts.join("/")
        });
        vec![name(address), json!(parent)]
    },
};

pub const NODE: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Status"),
        Column::text("Roles"),
        AGE,
        Column::text("Version"),
        Column::wide("Internal-IP"),
        Column::wide("External-IP"),
        Column::wide("OS-Image"),
        Column::wide("Kernel-Version"),
        Column::wide("Container-Runtime"),
    ],
    cells: |node| {
        let ready = items(node, "/status/conditions").find(|c| c["type"] == "Ready");
        let mut status = match ready.map(|c| text_at(c, "/status")) {
            None => "Unknown".to_owned(),
            Some("True") => "Ready".to_owned(),
            Some(_) => "NotReady".to_owned(),
        };
        if flag(node, "/spec/unschedulable") {
            status.push_str(",SchedulingDisabled");
        }
        let address = |kind: &str| {
            let found = items(node, "/status/addresses").find(|a| a["type"] == kind);
            json!(found.map_or("<none>", |a| text_at(a, "/address")))
        };
        let info = |key: &str| json!(or(text_at(node, &format!("/status/nodeInfo/{key}")), "<unknown>"));
        let kernel = or(text_at(node, "/status/nodeInfo/kernelVersion"), "<unknown>");
        let kernel = match text_at(node, "/status/nodeInfo/architecture") {
            "" => kernel.to_owned(),
            architecture => format!("{kernel} ({architecture})"),
        };
        vec![
            name(node),
            json!(status),
            json!(or(&roles(node).join(","), "<none>")),
            age(node),
            json!(text_at(node, "/status/nodeInfo/kubeletVersion")),
            address("InternalIP"),
            address("ExternalIP"),
            info("osImage"),
            json!(kernel),
            info("containerRuntimeVersion"),
        ]
    },
};

fn roles(node: &Value) -> Vec<String> {
    let labels = node.pointer("/metadata/labels").and_then(Value::as_object);
    let mut roles = BTreeSet::new();
    for (key, value) in labels.into_iter().flatten() {
        match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) if !role.is_empty() => {
                roles.insert(role.to_owned());
            }
            _ if key == "kubernetes.io/role" => {
                roles.extend(value.as_str().filter(|v| !v.is_empty()).map(str::to_owned));
            }
            _ => {}
        }
    }
    roles.into_iter().collect()
}

pub const EVENT: Printer = Printer {
    columns: &[
        Column::text("Last Seen"),
        Column::text("Type"),
        Column::text("Reason"),
        Column::text("Object"),
        Column::wide("Subobject"),
        Column::wide("Source"),
        Column::text("Message"),
        Column::wide("First Seen"),
        Column::wide("Count"),
        Column { priority: 1, ..Column::NAME },
    ],
    cells: event,
};

fn event(event: &Value) -> Vec<Value> {
    // Both groups' names of the same fields.
    let either = |core: &str, events: &str| or(text_at(event, core), text_at(event, events)).to_owned();
    let first = either("/firstTimestamp", "/deprecatedFirstTimestamp");
    let first = since(or(&first, text_at(event, "/eventTime")));
    let last = either("/lastTimestamp", "/deprecatedLastTimestamp");
    let mut last = if last.is_empty() { first.clone() } else { since(&last) };
    let mut count = number(event, "/count").max(number(event, "/deprecatedCount")).max(1);
    if let Some(series) = event.get("series").filter(|s| s.is_object()) {
        last = since(text_at(series, "/lastObservedTime"));
        count = number(series, "/count");
    }
    let kind = either("/involvedObject/kind", "/regarding/kind").to_lowercase();
    let target = either("/involvedObject/name", "/regarding/name");
    let target = if target.is_empty() { kind } else { format!("{kind}/{target}") };
    let component = either("/source/component", "/deprecatedSource/component");
    let controller = either("/reportingComponent", "/reportingController");
    let host = either("/source/host", "/deprecatedSource/host");
    let host = or(&host, text_at(event, "/reportingInstance"));
    let component = or(&component, &controller);
    let source = if host.is_empty() { component.to_owned() } else { format!("{component}, {host}") };
    vec![
        json!(last),
        json!(text_at(event, "/type")),
        json!(text_at(event, "/reason")),
        json!(target),
        json!(either("/involvedObject/fieldPath", "/regarding/fieldPath")),
        json!(source),
        json!(either("/message", "/note").trim()),
        json!(first),
        json!(count),
        json!(meta(event, "name")),
    ]
}

pub const NAMESPACE: Printer = Printer {
    columns: &[Column::NAME, Column::text("Status"), AGE],
    cells: |namespace| vec![name(namespace), json!(text_at(namespace, "/status/phase")), age(namespace)],
};

fn entries(object: &Value, key: &str) -> usize {
    object.get(key).and_then(Value::as_object).map_or(0, serde_json::Map::len)
}

pub const SECRET: Printer = Printer {
    columns: &[Column::NAME, Column::text("Type"), Column::text("Data"), AGE],
    cells: |secret| vec![name(secret), json!(text_at(secret, "/type")), json!(entries(secret, "data")), age(secret)],
};

pub const CONFIG_MAP: Printer = Printer {
    columns: &[Column::NAME, Column::text("Data"), AGE],
    cells: |map| vec![name(map), json!(entries(map, "data") + entries(map, "binaryData")), age(map)],
};

pub const NAME_AND_AGE: Printer =
    Printer { columns: &[Column::NAME, AGE], cells: |object| vec![name(object), age(object)] };

pub const BINDING: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Role"),
        AGE,
        Column::wide("Users"),
        Column::wide("Groups"),
        Column::wide("ServiceAccounts"),
    ],
    cells: |binding| {
        let of = |kind: &str| -> Value {
            let all: Vec<String> = items(binding, "/subjects")
                .filter(|s| s["kind"] == kind)
                .map(|s| match kind {
                    "ServiceAccount" => format!("{}/{}", text_at(s, "/namespace"), text_at(s, "/name")),
                    _ => text_at(s, "/name").to_owned(),
                })
                .collect();
            json!(all.join(", "))
        };
        let role = format!("{}/{}", text_at(binding, "/roleRef/kind"), text_at(binding, "/roleRef/name"));
        vec![name(binding), json!(role), age(binding), of("User"), of("Group"), of("ServiceAccount")]
    },
};

pub const SIGNING_REQUEST: Printer = Printer {
    columns: &[
        Column::NAME,
        AGE,
        Column::text("SignerName"),
        Column::text("Requestor"),
        Column::text("RequestedDuration"),
        Column::text("Condition"),
    ],
    cells: |request| {
        let is = |kind: &str| items(request, "/status/conditions").any(|c| c["type"] == kind);
        let mut state = match () {
            () if is("Denied") => "Denied".to_owned(),
            () if is("Approved") => "Approved".to_owned(),
            () => "Pending".to_owned(),
        };
        if is("Failed") {
            state.push_str(",Failed");
        }
        if !text_at(request, "/status/certificate").is_empty() {
            state.push_str(",Issued");
        }
        let duration = request.pointer("/spec/expirationSeconds").and_then(Value::as_i64);
        vec![
            name(request),
            age(request),
            json!(or(text_at(request, "/spec/signerName"), "<none>")),
            json!(text_at(request, "/spec/username")),
            json!(duration.map_or("<none>".to_owned(), human_duration)),
            json!(state),
        ]
    },
};

pub const TRUST_BUNDLE: Printer = Printer {
    columns: &[Column::NAME, Column::text("SignerName")],
    cells: |bundle| vec![name(bundle), json!(or(text_at(bundle, "/spec/signerName"), "<none>"))],
};

/// Upstream gives the last column no priority, although it fills it only in wide output, which its server always requests.
pub const POD_CERTIFICATE_REQUEST: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("PodName"),
        Column::text("ServiceAccountName"),
        Column::text("NodeName"),
        Column::text("SignerName"),
        Column::text("State"),
        Column::text("UnverifiedUserAnnotations"),
    ],
    cells: |request| {
        vec![
            name(request),
            json!(text_at(request, "/spec/podName")),
            json!(text_at(request, "/spec/serviceAccountName")),
            json!(text_at(request, "/spec/nodeName")),
            json!(text_at(request, "/spec/signerName")),
            json!(or(text_at(request, "/status/conditions/0/type"), "Pending")),
            json!(labels(request, "/spec/unverifiedUserAnnotations")),
        ]
    },
};

pub const LEASE: Printer = Printer {
    columns: &[Column::NAME, Column::text("Holder"), AGE],
    cells: |lease| vec![name(lease), json!(text_at(lease, "/spec/holderIdentity")), age(lease)],
};

pub const QUOTA: Printer = Printer {
    columns: &[Column::NAME, Column::text("Request"), Column::text("Limit"), AGE],
    cells: |quota| {
        let (mut requests, mut limits) = (Vec::new(), Vec::new());
        for (resource, hard) in quota.pointer("/status/hard").and_then(Value::as_object).into_iter().flatten() {
            let used = quota.pointer("/status/used").and_then(|u| u.get(resource));
            let line = format!("{resource}: {}/{}", or(&scalar(used), "0"), scalar(Some(hard)));
            if resource.starts_with("limits.") { limits.push(line) } else { requests.push(line) }
        }
        vec![name(quota), json!(requests.join(", ")), json!(limits.join(", ")), age(quota)]
    },
};

pub const PRIORITY_CLASS: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::integer("Value"),
        Column::boolean("Global-Default"),
        AGE,
        Column::text("PreemptionPolicy"),
    ],
    cells: |class| {
        vec![
            name(class),
            json!(number(class, "/value")),
            json!(flag(class, "/globalDefault")),
            age(class),
            json!(text_at(class, "/preemptionPolicy")),
        ]
    },
};

pub const RUNTIME_CLASS: Printer = Printer {
    columns: &[Column::NAME, Column::text("Handler"), AGE],
    cells: |class| vec![name(class), json!(text_at(class, "/handler")), age(class)],
};

pub const WEBHOOKS: Printer = Printer {
    columns: &[Column::NAME, Column::integer("Webhooks"), AGE],
    cells: |hooks| vec![name(hooks), json!(items(hooks, "/webhooks").len()), age(hooks)],
};

pub const POLICY: Printer = Printer {
    columns: &[Column::NAME, Column::integer("Validations"), Column::text("ParamKind"), AGE],
    cells: |policy| {
        vec![name(policy), json!(items(policy, "/spec/validations").len()), json!(param_kind(policy)), age(policy)]
    },
};

pub const MUTATING_POLICY: Printer = Printer {
    columns: &[Column::NAME, Column::integer("Mutations"), Column::text("ParamKind"), AGE],
    cells: |policy| {
        vec![name(policy), json!(items(policy, "/spec/mutations").len()), json!(param_kind(policy)), age(policy)]
    },
};

fn param_kind(policy: &Value) -> String {
    let kind = policy.pointer("/spec/paramKind").filter(|k| k.is_object());
    kind.map_or("<unset>".to_owned(), |k| format!("{}/{}", text_at(k, "/apiVersion"), text_at(k, "/kind")))
}

/// A `LabelSelector` as Go prints the struct.
fn selector_struct(selector: &Value) -> String {
    let pairs = selector["matchLabels"].as_object().into_iter().flatten();
    let pairs: Vec<String> =
        pairs.map(|(key, value)| format!("{key}: {},", value.as_str().unwrap_or_default())).collect();
    let requirement = |own: &Value| {
        let values: Vec<&str> = items(own, "/values").filter_map(Value::as_str).collect();
        let (key, operator) = (text_at(own, "/key"), text_at(own, "/operator"));
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{}],}},", values.join(" "))
    };
    let requirements: Vec<String> = items(selector, "/matchExpressions").map(requirement).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{}}},MatchExpressions:[]LabelSelectorRequirement{{{}}},}}",
        pairs.concat(),
        requirements.concat()
    )
}

pub const POLICY_BINDING: Printer = Printer {
    columns: &[Column::NAME, Column::text("PolicyName"), Column::text("ParamRef"), AGE],
    cells: |binding| {
        let (namespace, param) =
            (text_at(binding, "/spec/paramRef/namespace"), text_at(binding, "/spec/paramRef/name"));
        let selector = &binding["spec"]["paramRef"]["selector"];
        let param = match param {
            "" if selector.is_object() => selector_struct(selector),
            "" => "<unset>".to_owned(),
            param => format!("{}/{param}", or(namespace, "*")),
        };
        vec![name(binding), json!(text_at(binding, "/spec/policyName")), json!(param), age(binding)]
    },
};

pub const FLOW_SCHEMA: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("PriorityLevel"),
        Column::text("MatchingPrecedence"),
        Column::text("DistinguisherMethod"),
        AGE,
        Column::text("MissingPL"),
    ],
    cells: |schema| {
        let dangling = items(schema, "/status/conditions").find(|c| c["type"] == "Dangling");
        vec![
            name(schema),
            json!(text_at(schema, "/spec/priorityLevelConfiguration/name")),
            json!(number(schema, "/spec/matchingPrecedence")),
            json!(or(text_at(schema, "/spec/distinguisherMethod/type"), "<none>")),
            age(schema),
            json!(dangling.map_or("?", |c| text_at(c, "/status"))),
        ]
    },
};

pub const PRIORITY_LEVEL: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Type"),
        Column::text("NominalConcurrencyShares"),
        Column::text("Queues"),
        Column::text("HandSize"),
        Column::text("QueueLengthLimit"),
        AGE,
    ],
    cells: |level| {
        let or_none = |pointer: &str| level.pointer(pointer).cloned().unwrap_or_else(|| json!("<none>"));
        let queuing = "/spec/limited/limitResponse/queuing";
        vec![
            name(level),
            json!(text_at(level, "/spec/type")),
            or_none("/spec/limited/nominalConcurrencyShares"),
            or_none(&format!("{queuing}/queues")),
            or_none(&format!("{queuing}/handSize")),
            or_none(&format!("{queuing}/queueLengthLimit")),
            age(level),
        ]
    },
};

pub const DEVICE_TAINT_RULE: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Key"),
        Column::text("Value"),
        Column::text("Effect"),
        Column::text("TimeAdded"),
        AGE,
    ],
    cells: |rule| {
        let taint = &rule["spec"]["taint"];
        let [key, value, effect] = ["/key", "/value", "/effect"].map(|pointer| json!(text_at(taint, pointer)));
        vec![
            name(rule),
            key,
            value,
            effect,
            json!(taint["timeAdded"].as_str().map(since).unwrap_or_default()),
            age(rule),
        ]
    },
};

pub const RESOURCE_CLAIM: Printer = Printer {
    columns: &[Column::NAME, Column::text("State"), AGE],
    cells: |claim| {
        let (ending, allocated) =
            (claim.pointer("/metadata/deletionTimestamp").is_some(), claim.pointer("/status/allocation").is_some());
        let mut states = Vec::new();
        if ending {
            states.push("deleted");
        }
        match (allocated, ending) {
            (true, _) => states.push("allocated"),
            (false, false) => states.push("pending"),
            (false, true) => {}
        }
        if allocated && items(claim, "/status/reservedFor").len() > 0 {
            states.push("reserved");
        }
        vec![name(claim), json!(states.join(",")), age(claim)]
    },
};

pub const RESOURCE_SLICE: Printer = Printer {
    columns: &[Column::NAME, Column::text("Node"), Column::text("Driver"), Column::text("Pool"), AGE],
    cells: |slice| {
        vec![
            name(slice),
            json!(text_at(slice, "/spec/nodeName")),
            json!(text_at(slice, "/spec/driver")),
            json!(text_at(slice, "/spec/pool/name")),
            age(slice),
        ]
    },
};

pub const API_SERVICE: Printer = Printer {
    columns: &[Column::NAME, Column::text("Service"), Column::text("Available"), AGE],
    cells: |service| {
        let backend = service.pointer("/spec/service").filter(|s| s.is_object());
        let backend =
            backend.map_or("Local".to_owned(), |s| format!("{}/{}", text_at(s, "/namespace"), text_at(s, "/name")));
        let available = items(service, "/status/conditions").find(|c| c["type"] == "Available");
        let available = match available {
            None => "Unknown".to_owned(),
            Some(c) if c["status"] == "True" => "True".to_owned(),
            Some(c) => format!("{} ({})", text_at(c, "/status"), text_at(c, "/reason")),
        };
        vec![name(service), json!(backend), json!(available), age(service)]
    },
};

pub const COMPONENT: Printer = Printer {
    columns: &[Column::NAME, Column::text("Status"), Column::text("Message"), Column::text("Error")],
    cells: |component| {
        let condition = &component["conditions"][0];
        let status = if condition["status"] == "True" { "Healthy" } else { "Unhealthy" };
        vec![name(component), json!(status), json!(text_at(condition, "/message")), json!(text_at(condition, "/error"))]
    },
};
