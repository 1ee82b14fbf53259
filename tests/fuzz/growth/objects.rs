//! Valid objects of the kinds that a tenant writes, with fields from the schema table scaled.

use std::fmt;

use coracle_schema::{Kind, TypeId, builtin};
use serde_json::{Map, Value, json};

use crate::mutate::Random;

/// A kind: its `apiVersion`, its name, its resource, and the least valid object, in which `SELECTOR`, `TEMPLATE` and `POD` stand
/// for those parts.
pub struct Seed(pub &'static str, pub &'static str, pub &'static str, &'static str);

pub const POD: &str = r#"{"containers":[{"name":"c","image":"i","volumeMounts":[{"name":"v0","mountPath":"/v"}]}],"volumes":[{"name":"v0"}]}"#;
const WORKLOAD: &str = r#"{"spec":{"selector":SELECTOR,"template":TEMPLATE}}"#;
const JOB_POD: &str = r#"{"spec":{"restartPolicy":"Never","containers":[{"name":"c","image":"i"}]}}"#;

#[rustfmt::skip]
pub const KINDS: [Seed; 28] = [
    // Most fields are those of pods.
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("v1", "Pod", "pods", r#"{"spec":POD}"#),
    Seed("apps/v1", "Deployment", "deployments", WORKLOAD),
    Seed("apps/v1", "ReplicaSet", "replicasets", WORKLOAD),
    Seed("apps/v1", "DaemonSet", "daemonsets", WORKLOAD),
    Seed("apps/v1", "StatefulSet", "statefulsets", r#"{"spec":{"podManagementPolicy":"Parallel","selector":SELECTOR,"template":TEMPLATE}}"#),
    Seed("v1", "ReplicationController", "replicationcontrollers", r#"{"spec":{"template":TEMPLATE}}"#),
    Seed("batch/v1", "Job", "jobs", r#"{"spec":{"completionMode":"Indexed","completions":1000,"template":JOB}}"#),
    Seed("batch/v1", "CronJob", "cronjobs", r#"{"spec":{"schedule":"0 0 29 2 *","jobTemplate":{"spec":{"template":JOB}}}}"#),
    Seed("v1", "Service", "services", r#"{"spec":{"selector":{"app":"peer"},"ports":[{"name":"p","port":80}]}}"#),
    Seed("v1", "Endpoints", "endpoints", r#"{"metadata":{"name":"manual"},"subsets":[{"addresses":[{"ip":"10.9.0.1"}],"ports":[{"name":"p","port":80}]}]}"#),
    Seed("discovery.k8s.io/v1", "EndpointSlice", "endpointslices", r#"{"addressType":"IPv4","endpoints":[]}"#),
    Seed("v1", "ConfigMap", "configmaps", "{}"),
    Seed("v1", "Secret", "secrets", "{}"),
    Seed("v1", "ServiceAccount", "serviceaccounts", "{}"),
    Seed("v1", "PersistentVolumeClaim", "persistentvolumeclaims", r#"{"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1"}}}}"#),
    Seed("v1", "LimitRange", "limitranges", r#"{"spec":{"limits":[{"type":"Container"}]}}"#),
    Seed("v1", "ResourceQuota", "resourcequotas", r#"{"spec":{}}"#),
    Seed("rbac.authorization.k8s.io/v1", "Role", "roles", "{}"),
    Seed("rbac.authorization.k8s.io/v1", "RoleBinding", "rolebindings", r#"{"roleRef":{"kind":"ClusterRole","name":"tenant"}}"#),
    Seed("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies", r#"{"spec":{}}"#),
    Seed("networking.k8s.io/v1", "Ingress", "ingresses", r#"{"spec":{"defaultBackend":{"service":{"name":"s","port":{"number":80}}}}}"#),
    Seed("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets", r#"{"spec":{"selector":{}}}"#),
    Seed("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers", r#"{"spec":{"maxReplicas":9,"scaleTargetRef":{"apiVersion":"apps/v1","kind":"Deployment","name":"d"}}}"#),
];

/// Valid values where the schema does not suffice, by Go type or by field. `#` is the index and `@` an address made from it.
/// A case chooses among the values of one name by its variant.
#[rustfmt::skip]
const EXAMPLES: &[(&str, &str)] = &[
    ("OwnerReference", r#"{"apiVersion":"v1","kind":"ConfigMap","name":"n#","uid":"u#"}"#),
    ("OwnerReference", r#"{"apiVersion":"v1","kind":"ConfigMap","name":"n#","uid":"u#","controller":true}"#),
    ("ManagedFieldsEntry", r#"{"manager":"m#","operation":"Apply","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{"f:metadata":{"f:labels":{"f:k#":{}}}}}"#),
    ("Container", r#"{"name":"n#","image":"i"}"#),
    ("ContainerPort", r#"{"name":"p#","containerPort":1#,"hostPort":1#}"#),
    ("EnvVar", r#"{"name":"E#","value":"$(E0)"}"#),
    ("EnvVar", r#"{"name":"E#","valueFrom":{"configMapKeyRef":{"name":"shared","key":"k"}}}"#),
    ("EnvFromSource", r#"{"prefix":"P#","configMapRef":{"name":"shared"}}"#),
    ("Volume", r#"{"name":"v#","configMap":{"name":"shared"}}"#),
    ("VolumeProjection", r#"{"configMap":{"name":"shared","items":[{"key":"k","path":"f#"}]}}"#),
    ("ConfigMapVolumeSource", r#"{"name":"shared"}"#),
    ("ConfigMapProjection", r#"{"name":"shared"}"#),
    ("SecretVolumeSource", r#"{"secretName":"s","optional":true}"#),
    ("SecretProjection", r#"{"name":"s","optional":true}"#),
    ("KeyToPath", r#"{"key":"k","path":"f#"}"#),
    ("DownwardAPIVolumeFile", r#"{"path":"f#","fieldRef":{"fieldPath":"metadata.labels"}}"#),
    ("VolumeMount", r#"{"name":"v0","mountPath":"/m#","subPath":"s#"}"#),
    ("Probe", r#"{"tcpSocket":{"port":80}}"#),
    ("ExecAction", r#"{"command":["true"]}"#),
    ("HostAlias", r#"{"ip":"@","hostnames":["h#"]}"#),
    ("Toleration", r#"{"key":"k#","operator":"Exists"}"#),
    ("Sysctl", r#"{"name":"net.n#","value":"1"}"#),
    ("PodDNSConfigOption", r#"{"name":"o#"}"#),
    ("LocalObjectReference", r#"{"name":"n#"}"#),
    ("LabelSelectorRequirement", r#"{"key":"k#","operator":"NotIn","values":["x"]}"#),
    ("NodeSelectorRequirement", r#"{"key":"k#","operator":"NotIn","values":["x"]}"#),
    ("NodeSelectorTerm", r#"{"matchExpressions":[{"key":"k#","operator":"DoesNotExist"}]}"#),
    ("PodAffinityTerm", r#"{"topologyKey":"kubernetes.io/hostname","labelSelector":{"matchLabels":{"app":"peer"}}}"#),
    ("TopologySpreadConstraint", r#"{"maxSkew":1,"topologyKey":"k#","whenUnsatisfiable":"ScheduleAnyway","labelSelector":{}}"#),
    ("PersistentVolumeClaim", r#"{"metadata":{"name":"n#"},"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1"}}}}"#),
    ("PersistentVolumeClaimSpec", r#"{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1"}}}"#),
    ("SuccessPolicyRule", r#"{"succeededIndexes":"0-999"}"#),
    ("PodFailurePolicyRule", r#"{"action":"Count","onPodConditions":[{"type":"T#","status":"True"}]}"#),
    ("ServicePort", r#"{"name":"p#","port":1#}"#),
    ("EndpointPort", r#"{"name":"p#","port":1#}"#),
    ("EndpointSubset", r#"{"addresses":[{"ip":"@"}],"ports":[{"name":"p","port":1#}]}"#),
    ("Endpoint", r#"{"addresses":["@"]}"#),
    ("PolicyRule", r#"{"apiGroups":[""],"resources":["r#s"],"verbs":["get"]}"#),
    ("Subject", r#"{"kind":"User","name":"n#"}"#),
    ("NetworkPolicyPeer", r#"{"podSelector":{}}"#),
    ("IPBlock", r#"{"cidr":"10.0.0.0/8"}"#),
    ("HTTPIngressPath", r#"{"path":"/p#","pathType":"Prefix","backend":{"service":{"name":"s","port":{"number":80}}}}"#),
    ("MetricSpec", r#"{"type":"Pods","pods":{"metric":{"name":"m#"},"target":{"type":"AverageValue","averageValue":"1"}}}"#),
    ("HPAScalingPolicy", r#"{"type":"Pods","value":1,"periodSeconds":1}"#),
    ("finalizers", r#""example.com/f#""#),
    ("accessModes", r#""ReadWriteOnce""#),
    ("ip", r#""@""#),
    ("addresses", r#""@""#),
    ("externalIPs", r#""@""#),
    ("except", r#""@/32""#),
];

/// Types that have one of several structs.
const UNIONS: [&str; 5] = ["Volume", "VolumeProjection", "Probe", "NetworkPolicyPeer", "DownwardAPIVolumeFile"];
/// What a number is for each entry that a list has.
const NUMBER_PER_ENTRY: usize = 50_000;

/// An object with the fields that are scaled. A path passes a list by its first item.
pub struct Case {
    pub seed: &'static Seed,
    paths: Vec<String>,
    variant: usize,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.seed.1, self.paths.join(" x "))
    }
}

impl Seed {
    fn root(&self) -> TypeId {
        let (group, version) = self.0.split_once('/').unwrap_or(("", self.0));
        builtin().by_gvk(group, version, self.1).unwrap()
    }
}

/// The items of a list; anything else itself.
fn inner(id: TypeId) -> TypeId {
    builtin().item(id).filter(|_| builtin().kind(id) == Kind::List).unwrap_or(id)
}

fn is_number(id: TypeId) -> bool {
    matches!(builtin().kind(id), Kind::Int32 | Kind::Int64 | Kind::IntOrString)
}

/// The paths of all lists, maps and numbers that a client may set below a type.
fn collect(id: TypeId, above: &str, found: &mut Vec<(String, TypeId)>) {
    const NOT_SETTABLE: [&str; 4] = ["status", "generation", "deletionGracePeriodSeconds", "ephemeralContainers"];
    let schema = builtin();
    for field in schema.fields(id).iter().filter(|field| !NOT_SETTABLE.contains(&schema.field_name(field))) {
        let path = format!("{above}{}", schema.field_name(field));
        collect(inner(field.node), &format!("{path}."), found);
        if is_number(field.node) || schema.item(field.node).is_some() {
            found.push((path, field.node));
        }
    }
}

impl Case {
    pub fn new(kind: &str, paths: &[&str], variant: usize) -> Case {
        let seed = KINDS.iter().find(|seed| seed.1 == kind).unwrap();
        Case { seed, paths: paths.iter().map(ToString::to_string).collect(), variant }
    }

    pub fn random(seed: &'static Seed, random: &mut Random) -> Case {
        let mut all = Vec::new();
        collect(seed.root(), "", &mut all);
        let mut paths = Vec::new();
        for _ in 0..1 + random.below(4).min(1) {
            // Deep fields outnumber those of the kind itself, and most numbers have a range.
            let (depth, wants_number) = ([2, 3, 5, 99][random.below(4)], random.below(5) == 0);
            let fits =
                |(path, id): &&(String, TypeId)| path.split('.').count() <= depth && is_number(*id) == wants_number;
            let fitting: Vec<_> = all.iter().filter(fits).collect();
            let chosen = fitting.get(random.below(fitting.len())).copied();
            paths.push(chosen.unwrap_or(&all[random.below(all.len())]).0.clone());
        }
        Case { seed, paths, variant: random.below(2) }
    }

    /// Whether the object grows with its size.
    pub fn has_list(&self) -> bool {
        let step = |id: TypeId, name: &str| builtin().field(inner(id), name).unwrap().node;
        self.paths.iter().any(|path| !is_number(path.split('.').fold(self.seed.root(), step)))
    }

    /// The object with `size` entries in each scaled list or map.
    pub fn object(&self, size: usize) -> Value {
        let Seed(api_version, kind, _, text) = self.seed;
        let text = text.replace("SELECTOR", r#"{"matchLabels":{"app":"own"}}"#).replace("JOB", JOB_POD);
        let text = text.replace("TEMPLATE", r#"{"metadata":{"labels":{"app":"own"}},"spec":POD}"#).replace("POD", POD);
        let mut object: Value = serde_json::from_str(&text).unwrap();
        (object["apiVersion"], object["kind"]) = (json!(api_version), json!(kind));
        if object["metadata"].is_null() {
            object["metadata"] = json!({"name": "scaled"});
        }
        for path in &self.paths {
            self.scale(&mut object, self.seed.root(), path, size);
        }
        object
    }

    fn scale(&self, object: &mut Value, id: TypeId, path: &str, size: usize) {
        let schema = builtin();
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let (node, fields) = (schema.field(id, name).unwrap().node, object.as_object_mut().unwrap());
        if UNIONS.contains(&schema.go_name(id)) && schema.kind(node) == Kind::Struct {
            fields.retain(|other, value| other == name || !value.is_object());
        }
        let value = fields.entry(name).or_insert_with(|| self.example(node, name, 0));
        let item = schema.item(node).unwrap_or(node);
        match (schema.kind(node), value) {
            (Kind::List, Value::Array(items)) => {
                let wanted = if rest.is_empty() { size } else { 1 };
                items.extend((items.len()..wanted).map(|index| self.example(item, name, index)));
                if !rest.is_empty() {
                    self.scale(&mut items[0], item, rest, size);
                }
            }
            (Kind::Map, Value::Object(entries)) => {
                let prefix = if schema.kind(item) == Kind::Quantity { "example.com/" } else { "" };
                entries.extend((0..size).map(|index| (format!("{prefix}k{index}"), self.example(item, "", index))));
            }
            (Kind::Struct, value) => self.scale(value, node, rest, size),
            (_, number) => *number = json!(size * NUMBER_PER_ENTRY),
        }
    }

    /// A value of a type that differs from those with another index.
    fn example(&self, id: TypeId, field: &str, index: usize) -> Value {
        let (schema, kind) = (builtin(), builtin().kind(id));
        let name = if kind == Kind::String { field } else { schema.go_name(id) };
        let known: Vec<_> = EXAMPLES.iter().filter(|(known, _)| *known == name).collect();
        if let Some((_, text)) = known.get(self.variant % known.len().max(1)) {
            let address = format!("10.8.{}.{}", index / 250, index % 250 + 1);
            return serde_json::from_str(&text.replace('#', &index.to_string()).replace('@', &address)).unwrap();
        }
        match kind {
            Kind::Struct => {
                let required = schema.fields(id).iter().filter(|field| field.required).map(|field| {
                    let name = schema.field_name(field);
                    (name.to_owned(), self.example(field.node, name, index))
                });
                Value::Object(required.collect::<Map<_, _>>())
            }
            Kind::List => json!([self.example(inner(id), field, 0)]),
            Kind::Map => json!({}),
            Kind::Int32 | Kind::Int64 | Kind::IntOrString => json!(1),
            Kind::Bool => json!(false),
            Kind::Bytes => json!("AAAA"),
            Kind::Quantity => json!("1"),
            _ => json!(format!("n{index}")),
        }
    }
}
