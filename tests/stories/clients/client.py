"""The official Python client. Its generated models reject a response that lacks a required field."""

import faulthandler
import sys

from kubernetes import client, config, dynamic, stream, watch

faulthandler.dump_traceback_later(180, exit=True)
config.load_kube_config()
core = client.CoreV1Api()
assert client.VersionApi().get_code().git_version == sys.argv[1]

container = client.V1Container(name="c", image="shell:1", command=["sh", "-c", "echo started; echo >/ready; sleep 9999"])
container.readiness_probe = {"exec": {"command": ["cat", "/ready"]}, "periodSeconds": 1, "timeoutSeconds": 10}
core.create_namespaced_pod("default", client.V1Pod(metadata={"name": "p"}, spec=client.V1PodSpec(containers=[container])))
events = watch.Watch().stream(core.list_namespaced_pod, "default", timeout_seconds=120)
assert any(status.ready for event in events for status in event["object"].status.container_statuses or [])
# Disconnects from the log of a quiet container, which the server must notice.
assert next(watch.Watch().stream(core.read_namespaced_pod_log, "p", "default")) == "started"
assert stream.stream(core.connect_get_namespaced_pod_exec, "p", "default", command=["echo", "hi"], stdout=True) == "hi\n"
assert core.patch_namespaced_pod("p", "default", {"metadata": {"labels": {"a": "b"}}}).metadata.labels == {"a": "b"}

for list_all in (
    core.list_node,
    core.list_event_for_all_namespaces,
    core.list_service_for_all_namespaces,
    client.DiscoveryV1Api().list_endpoint_slice_for_all_namespaces,
    client.RbacAuthorizationV1Api().list_cluster_role,
    client.StorageV1Api().list_storage_class,
):
    assert list_all().items, list_all

maps = dynamic.DynamicClient(client.ApiClient()).resources.get(api_version="v1", kind="ConfigMap")
body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": "b"}}
assert maps.server_side_apply(body=body, namespace="default", field_manager="python").data.a == "b"
core.delete_namespaced_config_map("m", "default")
try:
    core.read_namespaced_config_map("m", "default")
    raise AssertionError("a deleted object is still there")
except client.ApiException as error:
    assert error.status == 404, error
