//! Whatever the API accepts, every reader decodes. `READER_SEEDS` sets the number of objects of each kind.

mod custom;
mod generate;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::json::{self, items};
use coracle_apimachinery::time::LATEST;
use coracle_apiserver::definitions::definition::{Definition, versions};
use coracle_diagnosis::{Kind, Snapshot};
use coracle_network::dns::index;
use coracle_network::nodes;
use coracle_network::proxy::model;
use coracle_scheduler::rehearsal::{self, Rehearsal};
use coracle_schema::{builtin, typed};
use k8s_openapi::api;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::generate::{Generator, LAST_DAY, Range};

fn seeds() -> u64 {
    std::env::var("READER_SEEDS").map_or(12, |count| count.parse::<std::num::NonZeroU64>().unwrap().get())
}

/// Calls `read` with stored objects of a kind, as a value and as JSON.
fn check([group, version, kind]: [&str; 3], range: Range, read: &dyn Fn(&Value, &[u8]) -> serde_json::Result<()>) {
    for seed in 0..seeds() {
        println!("{kind}, seed {seed}");
        let object = Generator::new(seed, range).stored(group, version, kind);
        if let Err(error) = read(&object, object.to_string().as_bytes()) {
            panic!("{kind}, seed {seed}: {error}\n{object}");
        }
    }
}

/// A controller can write back what it has decoded, finds no difference afterwards, and changes no time.
fn round_trip<T: k8s_openapi::Resource + Serialize + DeserializeOwned>() {
    let node = builtin().by_gvk(T::GROUP, T::VERSION, T::KIND).unwrap();
    check([T::GROUP, T::VERSION, T::KIND], Range::Type, &|stored, bytes| {
        let decoded = serde_json::to_value(json::from_slice::<T>(bytes)?)?;
        assert_eq!(serde_json::to_value(json::from_value::<T>(&decoded)?)?, decoded);
        assert_eq!(decoded["metadata"]["annotations"], stored["metadata"]["annotations"]);
        let mut written = typed::normalize(builtin(), node, decoded).unwrap();
        json::restore_times(&mut written, stored);
        assert!(!written.to_string().contains(LATEST.trim_end_matches('Z')), "{written}");
        Ok(())
    });
}

#[test]
fn typed_readers_decode_what_the_api_stores() {
    round_trip::<api::admissionregistration::v1::ValidatingWebhookConfiguration>();
    round_trip::<api::apps::v1::ControllerRevision>();
    round_trip::<api::apps::v1::DaemonSet>();
    round_trip::<api::apps::v1::Deployment>();
    round_trip::<api::apps::v1::ReplicaSet>();
    round_trip::<api::apps::v1::StatefulSet>();
    round_trip::<api::autoscaling::v2::HorizontalPodAutoscaler>();
    round_trip::<api::batch::v1::CronJob>();
    round_trip::<api::batch::v1::Job>();
    round_trip::<api::certificates::v1::CertificateSigningRequest>();
    round_trip::<api::certificates::v1::ClusterTrustBundle>();
    round_trip::<api::certificates::v1::PodCertificateRequest>();
    round_trip::<api::coordination::v1::Lease>();
    round_trip::<api::core::v1::ConfigMap>();
    round_trip::<api::core::v1::Endpoints>();
    round_trip::<api::core::v1::Event>();
    round_trip::<api::core::v1::LimitRange>();
    round_trip::<api::core::v1::Namespace>();
    round_trip::<api::core::v1::Node>();
    round_trip::<api::core::v1::PersistentVolume>();
    round_trip::<api::core::v1::PersistentVolumeClaim>();
    round_trip::<api::core::v1::Pod>();
    round_trip::<api::core::v1::ReplicationController>();
    round_trip::<api::core::v1::ResourceQuota>();
    round_trip::<api::core::v1::Secret>();
    round_trip::<api::core::v1::Service>();
    round_trip::<api::core::v1::ServiceAccount>();
    round_trip::<api::discovery::v1::EndpointSlice>();
    round_trip::<api::events::v1::Event>();
    round_trip::<api::flowcontrol::v1::FlowSchema>();
    round_trip::<api::flowcontrol::v1::PriorityLevelConfiguration>();
    round_trip::<api::networking::v1::IPAddress>();
    round_trip::<api::networking::v1::Ingress>();
    round_trip::<api::networking::v1::NetworkPolicy>();
    round_trip::<api::networking::v1::ServiceCIDR>();
    round_trip::<api::policy::v1::PodDisruptionBudget>();
    round_trip::<api::rbac::v1::ClusterRole>();
    round_trip::<api::resource::v1::DeviceClass>();
    round_trip::<api::resource::v1::DeviceTaintRule>();
    round_trip::<api::resource::v1::ResourceClaim>();
    round_trip::<api::resource::v1::ResourceClaimTemplate>();
    round_trip::<api::resource::v1::ResourceSlice>();
    round_trip::<api::storage::v1::CSIDriver>();
    round_trip::<api::storage::v1::CSINode>();
    round_trip::<api::storage::v1::CSIStorageCapacity>();
    round_trip::<api::storage::v1::StorageClass>();
    round_trip::<api::storage::v1::VolumeAttachment>();
    round_trip::<api::storage::v1::VolumeAttributesClass>();
    round_trip::<api::storagemigration::v1::StorageVersionMigration>();
}

/// It covers the kinds that have no typed reader yet.
#[test]
fn the_decoder_knows_every_time_of_the_schema() {
    use std::collections::BTreeMap;

    use coracle_schema::Kind::{MicroTime, Time};
    let schema = builtin();
    let fields = schema.structs().flat_map(|(_, _, id)| schema.fields(id));
    for field in fields.filter(|field| matches!(schema.kind(field.node), Time | MicroTime)) {
        let name = schema.field_name(field);
        assert!(json::from_value::<BTreeMap<String, jiff::Timestamp>>(&json!({name: LAST_DAY})).is_ok(), "{name}");
    }
}

#[test]
fn informers_parse_every_kind() {
    let schema = builtin();
    for (group, version, kind, id) in schema.kinds() {
        let is_object = schema.field(id, "metadata").is_some_and(|field| schema.go_name(field.node) == "ObjectMeta");
        if !is_object {
            continue;
        }
        let resource = Resource { group: group.into(), kind: kind.into(), ..PODS.clone() };
        check([group, version, kind], Range::Type, &|stored, bytes| {
            parse(&resource, bytes, true)?;
            let object = parse(&resource, bytes, false)?;
            assert_eq!(object.deleting.is_some(), stored["metadata"]["deletionTimestamp"].is_string());
            if rehearsal::RESOURCES.iter().any(|known| known.kind == kind) {
                Rehearsal::default().add(&resource, &object)?;
            }
            Ok(())
        });
    }
}

#[test]
fn the_api_compiles_every_definition() {
    check(["apiextensions.k8s.io", "v1", "CustomResourceDefinition"], Range::Type, &|stored, bytes| {
        let (definition, decoded) = Definition::new(bytes.to_vec().into(), 1);
        assert_eq!(decoded["spec"]["names"], stored["spec"]["names"]);
        std::hint::black_box(definition.converter());
        for name in versions(stored).map(|version| json::text(version, "name")) {
            assert!(definition.structural(name).is_some(), "{name}");
            std::hint::black_box((definition.rules(name), definition.open_api(name)));
        }
        Ok(())
    });
}

#[test]
fn no_other_condition_hides_that_a_pod_is_ready() {
    check(["", "v1", "Pod"], Range::Type, &|stored, _| {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": LAST_DAY});
        let mut pod = stored.clone();
        pod["status"]["conditions"] =
            [&ready].into_iter().chain(items(&stored["status"]["conditions"])).cloned().collect();
        assert!(parse(&PODS, pod.to_string().as_bytes(), false)?.pod.ready);
        Ok(())
    });
}

#[test]
fn informers_parse_custom_resources_of_any_shape() {
    let resource = Resource { group: "example.org".into(), kind: "Widget".into(), ..PODS.clone() };
    for value in [json!(1), json!("a"), json!([1]), json!({"a": 1}), json!(true)] {
        let fields = json!({"nodeName": value, "selector": value, "phase": value, "podIP": value, "conditions": value});
        for part in [value, fields] {
            let stored = json!({"metadata": {"name": "a"}, "spec": part, "status": part});
            let object = parse(&resource, stored.to_string().as_bytes(), false).unwrap();
            assert_eq!(object.decode::<Value>().unwrap(), stored);
        }
    }
}

fn diagnose(kind: Kind, bytes: &[u8]) {
    let mut snapshot = Snapshot::new(1_800_000_000, None);
    snapshot.add(kind, bytes);
    Kind::ALL.iter().for_each(|kind| snapshot.mark_listed(*kind, None));
    let unchecked = snapshot.diagnose().unchecked;
    assert!(!unchecked.iter().any(|it| it.reason.contains("cannot be decoded")), "{unchecked:?}");
}

#[test]
fn diagnosis_decodes_and_judges_what_the_api_stores() {
    for kind in Kind::ALL {
        let info = kind.info();
        if builtin().by_gvk(info.group, info.version, info.kind).is_some() {
            check([info.group, info.version, info.kind], Range::Validated, &|_, bytes| {
                diagnose(*kind, bytes);
                Ok(())
            });
        }
    }
    let route =
        json!({"metadata": {"namespace": "n", "name": "a"}, "spec": {"routes": [{"services": [{"port": -1}]}]}});
    diagnose(Kind::IngressRoute, route.to_string().as_bytes());
}

#[test]
#[should_panic(expected = "cannot be decoded")]
fn the_check_of_diagnosis_notices_a_failure() {
    diagnose(Kind::Service, br#"{"metadata": {"namespace": "n", "name": "a"}, "spec": 1}"#);
}

#[test]
fn the_network_decodes_what_the_api_stores() {
    check(["", "v1", "Node"], Range::Type, &|_, bytes| nodes::Node::parse(bytes).map(drop));
    check(["", "v1", "Service"], Range::Validated, &|_, bytes| {
        index::Service::parse(bytes)?;
        model::Service::parse(bytes).map(drop)
    });
    check(["discovery.k8s.io", "v1", "EndpointSlice"], Range::Validated, &|stored, _| {
        // The numbers of these ports are not validated.
        let mut slice = stored.clone();
        slice["ports"] = json!([{"port": -1}, {"port": 65_536}, {"port": 80}]);
        index::Slice::parse(slice.to_string().as_bytes())?;
        model::Slice::parse(slice.to_string().as_bytes(), "a").map(drop)
    });
}
