"""Nodes that are only objects of the API. The scheduler places pods on them, and this module plays their kubelets."""

import json
from http import HTTPStatus
from urllib.error import HTTPError

from namespace import Namespace, is_ready

# The label and the taint that keep the nodes for one namespace.
OWNER = "test-namespace"


def create(namespace: Namespace, zones: list[str | None]) -> list[str]:
    """Creates a node in each of these zones, and returns their names."""
    names = [f"{namespace.name}-{number}" for number in range(len(zones))]
    for name, zone in zip(names, zones, strict=True):
        labels = {OWNER: namespace.name, "kubernetes.io/hostname": name}
        if zone:
            labels["topology.kubernetes.io/zone"] = zone
        node = {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": labels},
            "spec": {"taints": [{"key": OWNER, "effect": "NoSchedule"}]},
            "status": {"capacity": {"cpu": "4", "memory": "16Gi", "pods": "110"}},
        }
        namespace.kubectl("create", "--filename=-", input=json.dumps(node))
    return names


def patch(namespace: Namespace) -> list[dict[str, object]]:
    """Lets a Deployment use only these nodes, which also have the taints of nodes that aren't ready."""
    return [
        {"op": "add", "path": "/spec/template/spec/nodeSelector", "value": {OWNER: namespace.name}},
        {"op": "add", "path": "/spec/template/spec/tolerations", "value": [{"operator": "Exists"}]},
        {"op": "replace", "path": "/spec/minReadySeconds", "value": 0},
    ]


def run_pods(namespace: Namespace) -> None:
    """Reports new pods as ready, and deleted ones as ended."""
    for name, pod in namespace.pods().items():
        try:
            if "deletionTimestamp" in pod["metadata"]:
                namespace.request(f"pods/{name}?gracePeriodSeconds=0", method="DELETE")
            elif "nodeName" in pod["spec"] and not is_ready(pod):
                pod["status"] |= {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
                namespace.request(f"pods/{name}/status", body=pod, method="PUT")
        except HTTPError as error:
            # A controller has changed the pod meanwhile.
            assert error.code in (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND), error
