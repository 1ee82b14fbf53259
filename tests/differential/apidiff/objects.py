"""Pure operations on Kubernetes objects."""
import copy

# Stored objects of these kinds would change later responses, so they are only sent as dry runs.
DRY_RUN_KINDS = {
    "APIService", "CustomResourceDefinition", "MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding", "MutatingWebhookConfiguration",
    "ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding", "ValidatingWebhookConfiguration",
}
REMOVED = object()


def fields(value, path=()):
    """Yields (path, value) for each field at any depth. Only the first two items of a list are visited, and no schemas."""
    if path[-1:] == ("openAPIV3Schema",):
        return
    for key, child in value.items() if isinstance(value, dict) else enumerate(value[:2]):
        yield (*path, key), child
        if isinstance(child, dict | list):
            yield from fields(child, (*path, key))


def without_indexes(path):
    return tuple("[]" if isinstance(step, int) else str(step) for step in path)


def with_field(original, path, value):
    """A copy in which the field has this value, or is absent for REMOVED. It shares all that is not on the path."""
    result = parent = copy.copy(original)
    for step in path[:-1]:
        parent[step] = copy.copy(parent[step])
        parent = parent[step]
    if value is REMOVED:
        del parent[path[-1]]
    else:
        parent[path[-1]] = value
    return result


def renamed(original, suffix):
    return with_field(original, ("metadata", "name"), f"{original['metadata'].get('name')}{suffix}")


def merge(target, patch):
    """Merges maps, and the first items of lists of maps, in place."""
    for key, value in patch.items():
        current = target.get(key)
        if isinstance(value, dict) and isinstance(current, dict):
            merge(current, value)
        elif all(isinstance(items, list) and items and isinstance(items[0], dict) for items in (value, current)):
            merge(current[0], value[0])
        else:
            target[key] = value


def pod_spec(workload):
    """The spec of a pod or of a workload's pod template; empty for other objects."""
    spec = workload.get("spec")
    if not isinstance(spec, dict):
        return {}
    if "containers" in spec:
        return spec
    template = spec.get("template") or spec.get("jobTemplate")
    return pod_spec(template) if isinstance(template, dict) else {}


def container_patch(workload):
    """A patch that gives the first container another image and a variable; empty for objects without containers."""
    containers = pod_spec(workload).get("containers")
    if not containers or not isinstance(containers[0], dict):
        return {}
    container = {"name": containers[0].get("name"), "image": "example.org/other:1", "env": [{"name": "ADDED", "value": "1"}]}
    patch = {"spec": {"containers": [container]}}
    if workload["kind"] != "Pod":
        patch = {"spec": {"template": patch}}
    return {"spec": {"jobTemplate": patch}} if workload["kind"] == "CronJob" else patch
