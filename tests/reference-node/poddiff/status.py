"""The states of a pod and its containers."""

FINAL_WAITING_REASONS = {"CreateContainerError", "CreateContainerConfigError", "ErrImageNeverPull", "InvalidImageName"}


def container_statuses(pod):
    return pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", [])


def outcome(status):
    """A container's state in a few words, such as "terminated Error 1"."""
    return " ".join(str(word) for state, details in status["state"].items()
                    for word in (state, details.get("reason"), details.get("exitCode")) if word is not None)


def states(pod):
    """The values of `until` that this version of a pod satisfies."""
    containers = container_statuses(pod)
    reasons = [status["state"].get("waiting", {}).get("reason") for status in containers if "terminated" not in status["state"]]
    flags = {
        "Ended": pod["status"]["phase"] in ("Succeeded", "Failed") or reasons and FINAL_WAITING_REASONS.issuperset(reasons),
        "Restarted": any(status["restartCount"] and "running" in status["state"] for status in containers),
        "Deleted": pod["deleted"],
    }
    return {
        pod["status"]["phase"],
        *(state for state, holds in flags.items() if holds),
        *(condition["type"] for condition in pod["status"].get("conditions", []) if condition["status"] == "True"),
        *reasons,
    }
