use super::*;
use crate::builtin;
use serde_json::json;

fn pod(original: Value, patch: Value) -> Merged<Value> {
    let schema = builtin();
    let id = schema.by_gvk("", "v1", "Pod").unwrap();
    let object = |v: Value| v.as_object().cloned().unwrap();
    apply(schema, id, object(original), object(patch)).map(Value::Object)
}

fn spec(original: Value, patch: Value) -> Value {
    pod(json!({"spec": original}), json!({"spec": patch})).unwrap()["spec"].take()
}

#[test]
fn lists_of_objects_merge_by_key_and_new_items_come_first() {
    let original = json!({"containers": [{"name": "a", "image": "1", "args": ["x"]}, {"name": "b", "image": "1"}]});
    let merged = spec(original, json!({"containers": [{"name": "c", "image": "3"}, {"name": "a", "image": "2"}]}));
    assert_eq!(
        merged["containers"],
        json!([{"name": "c", "image": "3"}, {"name": "a", "image": "2", "args": ["x"]}, {"name": "b", "image": "1"}])
    );
}

#[test]
fn lists_without_a_strategy_are_replaced() {
    let merged = spec(json!({"tolerations": [{"key": "a"}]}), json!({"tolerations": [{"key": "b"}]}));
    assert_eq!(merged, json!({"tolerations": [{"key": "b"}]}));
}

#[test]
fn directives_delete_and_replace() {
    let original = json!({"containers": [{"name": "a"}, {"name": "b"}], "nodeSelector": {"x": "1"}});
    let merged = spec(original.clone(), json!({"containers": [{"name": "a", "$patch": "delete"}]}));
    assert_eq!(merged["containers"], json!([{"name": "b"}]));
    let merged = spec(original.clone(), json!({"containers": [{"$patch": "replace"}, {"name": "z"}]}));
    assert_eq!(merged["containers"], json!([{"name": "z"}]));
    let merged = spec(original.clone(), json!({"nodeSelector": {"$patch": "replace", "y": "2"}}));
    assert_eq!(merged["nodeSelector"], json!({"y": "2"}));
    let merged = spec(original, json!({"nodeSelector": {"$patch": "delete"}}));
    assert_eq!(merged["nodeSelector"], json!({}));
}

#[test]
fn sets_of_scalars_merge_and_shrink() {
    let metadata = |finalizers: Value| json!({"metadata": {"finalizers": finalizers}});
    let merged = pod(metadata(json!(["a", "b"])), metadata(json!(["c", "a"]))).unwrap();
    assert_eq!(merged["metadata"]["finalizers"], json!(["c", "a", "b"]));
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"]}});
    let merged = pod(metadata(json!(["a", "b"])), patch).unwrap();
    assert_eq!(merged["metadata"]["finalizers"], json!(["b"]));
}

#[test]
fn set_element_order_orders_and_keeps_what_only_the_server_has() {
    let original = json!({"containers": [{"name": "a"}, {"name": "b"}, {"name": "server"}]});
    let patch = json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}],
        "containers": [{"name": "a", "image": "2"}]});
    let merged = spec(original, patch);
    assert_eq!(merged["containers"], json!([{"name": "b"}, {"name": "a", "image": "2"}, {"name": "server"}]));
}

#[test]
fn long_lists_cost_no_more_than_their_length() {
    // Compared each with each, these would take many minutes.
    const ITEMS: usize = 30_000;
    let volumes: Vec<Value> = (0..ITEMS).map(|n| json!({ "name": format!("v{n}") })).collect();
    let mut deleted = volumes.clone();
    deleted[..ITEMS / 2].iter_mut().for_each(|item| item["$patch"] = json!("delete"));
    let patch = json!({ "$setElementOrder/volumes": volumes[ITEMS / 2..], "volumes": deleted });
    assert_eq!(spec(json!({ "volumes": volumes }), patch)["volumes"], json!(volumes[ITEMS / 2..]));
    let finalizers: Vec<String> = (0..ITEMS).map(|n| format!("f{n}")).collect();
    let object = json!({ "metadata": { "finalizers": finalizers } });
    assert_eq!(pod(object.clone(), object.clone()).unwrap(), object);
}

#[test]
fn retain_keys_clears_the_others() {
    let original = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    let patch = json!({"volumes": [{"name": "v", "configMap": {"name": "c"}, "$retainKeys": ["name", "configMap"]}]});
    assert_eq!(spec(original, patch)["volumes"], json!([{"name": "v", "configMap": {"name": "c"}}]));
    let error = pod(json!({"spec": {"a": 1}}), json!({"spec": {"$retainKeys": [], "b": 1}})).unwrap_err();
    assert_eq!(error, PatchError::BadRequest("invalid patch format of retainKeys".to_owned()));
}

#[test]
fn null_removes_and_absent_null_is_nothing() {
    let merged = spec(
        json!({"nodeName": "n", "hostname": "h"}),
        json!({"nodeName": null, "subdomain": null,
        "securityContext": {"runAsUser": null}}),
    );
    assert_eq!(merged, json!({"hostname": "h", "securityContext": {}}));
}

#[test]
fn an_item_without_its_key_is_refused() {
    let error =
        pod(json!({"spec": {"containers": [{"name": "a"}]}}), json!({"spec": {"containers": [{"image": "x"}]}}));
    assert_eq!(
        error.unwrap_err(),
        PatchError::Internal("map: map[image:x] does not contain declared merge key: name".to_owned())
    );
}
