"""A working Deployment with embedded agents keeps its cluster, its leases and its users."""

import json
import os
import signal
import time

import object_nodes
import pytest
from namespace import RECOVERY_S, STALL_S, Namespace
from support import wait_for

both_languages = pytest.mark.parametrize("image", ["app:latest", "app:python"])


@both_languages
def test_rollout_and_drain_keep_the_leases(app, image):
    app.apply("embedded", image)
    token = app.settle("the first start")
    with app.keeping_leases():
        app.kubectl("rollout", "restart", app.workload)
        assert app.settle("the rollout") > token
        warnings = [line for pod in app.pods() for line in app.log(pod).splitlines() if "WARN" in line]
        assert not [line for line in warnings if "lists this agent" in line]

        app.drain()


@pytest.mark.parametrize("zones", [[None, None, None], ["a", "a", "a"], ["a", "a", "b"]], ids=str)
def test_each_of_three_nodes_has_one_pod_after_every_rollout(app: Namespace, zones: list[str | None]) -> None:
    nodes = object_nodes.create(app, zones)
    app.apply("embedded", patch=object_nodes.patch(app))

    def is_rolled_out() -> bool:
        object_nodes.run_pods(app)
        return app.is_rolled_out()

    for release in range(10):
        app.kubectl("set", "env", app.workload, f"RELEASE={release}")
        wait_for("the rollout", is_rolled_out)
        assert sorted(pod["spec"]["nodeName"] for pod in app.pods().values()) == nodes, f"rollout {release}"


def test_pods_are_ready_in_the_bootstrap_wait_and_a_rollout_waits_for_its_end(app: Namespace) -> None:
    variable = {"name": "LEASEHOLD_TTL_MAX", "value": "120s"}
    app.apply("embedded", patch=[{"op": "add", "path": "/spec/template/spec/containers/0/env/-", "value": variable}])
    wait_for("the first pods", app.is_rolled_out, RECOVERY_S)
    first = app.ready_pods()

    def have_logged(text: str) -> bool:
        return any(text in app.log(pod) for pod in first)

    def has_wait_ended() -> bool:
        ready = app.ready_pods()
        has_ended = have_logged("the agent is ready")
        assert has_ended or ready == first
        return has_ended

    wait_for("the bootstrap", lambda: have_logged("forming the cluster"), RECOVERY_S)
    assert not has_wait_ended()
    app.kubectl("rollout", "restart", app.workload)
    wait_for("the end of the wait", has_wait_ended, RECOVERY_S)

    # The upper bits of a token are the time of its cluster's bootstrap.
    token = app.present_token()
    assert app.settle("the rollout") >> 20 == token >> 20
    assert not first & app.ready_pods()


def test_deployment_of_the_last_release_takes_the_new_manifests(app):
    app.apply("embedded", "app:released", commit=os.environ["RELEASE"])
    token = app.settle("the first start")
    service = app.request("services/app-agents")
    with app.keeping_leases():
        app.apply("embedded", "app:released")
        app.settle("the new manifests with the old image")
        app.apply("embedded")
        assert app.settle("the upgrade") > token
    assert app.request("services/app-agents") == service


def test_refused_release_stalls_and_the_old_pods_keep_their_leases(app):
    app.apply("embedded")
    token = app.settle("the first start")
    old = app.ready_pods()
    app.shell("leasehold secret | kubectl create secret generic other --from-file=secret=/dev/stdin")
    volume = {"name": "secret", "secret": {"secretName": "other"}}
    other_secret = {"spec": {"template": {"spec": {"volumes": [volume]}}}}

    for command, reason in [
        (["patch", app.workload, "--patch", json.dumps(other_secret)], "different secrets"),
        (["set", "env", app.workload, "LEASEHOLD_CLUSTER_NAME=other"], "the cluster name"),
    ]:
        app.kubectl(*command)
        time.sleep(STALL_S)
        [new] = app.pods().keys() - old
        assert app.ready_pods() == old and reason in app.log(new)

        app.kubectl("rollout", "undo", app.workload)
        assert app.settle("the undo") == token


def test_scaling_keeps_the_leases(app):
    app.apply("embedded")
    app.settle("the first start")
    with app.keeping_leases():
        for replicas in [5, 1, 3]:
            app.kubectl("scale", app.workload, f"--replicas={replicas}")
            app.settle(f"scaling to {replicas}")


@both_languages
def test_pod_stays_ready_without_a_quorum(app, image):
    app.apply("embedded", image)
    token = app.settle("the first start")
    survivor = app.holders.claims[-1].pod
    others = app.ready_pods() - {survivor}

    def has_long_had_no_holder():
        assert survivor in app.ready_pods()
        return not app.holders.since(time.monotonic() - 20)

    app.signal(others, signal.SIGSTOP)
    wait_for("the end of the lease", has_long_had_no_holder)
    app.signal(others)
    assert app.settle("the new cluster") > token

    [container] = app.pods()[survivor]["status"]["containerStatuses"]
    assert container["restartCount"] == 0
