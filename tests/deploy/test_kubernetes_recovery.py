"""A good release replaces a bad one, with an operator's ordinary commands."""

import time

import pytest
from namespace import MISSING_IMAGE, STALL_S
from support import wait_for


def start_without_leasehold(app):
    no_probe = [{"op": "remove", "path": "/spec/template/spec/containers/0/readinessProbe"}]
    app.apply("embedded", "idle:latest", no_probe)
    app.kubectl("delete", "service/app-agents", "pdb/app")
    wait_for("the release without leasehold", app.is_rolled_out)


@pytest.mark.parametrize("image", ["app:latest", "app:python"])
def test_first_release_replaces_pods_without_agents(app, image):
    start_without_leasehold(app)
    app.apply("embedded", image)
    app.settle("the first release")
    assert any("may have no agent" in app.log(pod) for pod in app.pods())


def test_probe_that_needs_a_cluster_is_stuck_beside_pods_without_agents(app):
    """Shows that this cluster has the fault which the other tests rule out."""
    start_without_leasehold(app)
    old = app.ready_pods()
    container = "/spec/template/spec/containers/0"
    probe = {"httpGet": {"path": "/readyz", "port": 7180, "scheme": "HTTPS"}}
    patch = [
        {"op": "add", "path": f"{container}/args", "value": ["agent", "--http=[::]:7180"]},
        {"op": "replace", "path": f"{container}/readinessProbe", "value": probe},
    ]
    app.apply("embedded", "leasehold:latest", patch)
    time.sleep(STALL_S)

    [new] = app.pods().keys() - old
    assert "waiting for the agents that discovery lists" in app.log(new)
    assert app.ready_pods() == old


@pytest.mark.parametrize(("fixture", "variant"), [("app", "embedded"), ("stateful_set", "memory")])
def test_wrong_image_of_the_first_apply_is_corrected(request, fixture, variant):
    namespace = request.getfixturevalue(fixture)
    namespace.apply(variant, MISSING_IMAGE)
    wait_for("the pods", lambda: len(namespace.addresses()) == 3)
    namespace.apply(variant)
    namespace.settle("the corrected image")


def test_release_whose_pods_all_crash_is_undone(app):
    app.apply("embedded")
    token = app.settle("the first start")
    good = app.ready_pods()
    all_at_once = [{"op": "replace", "path": "/spec/strategy/rollingUpdate/maxUnavailable", "value": 3}]
    app.apply("embedded", "app:crashing", all_at_once)
    wait_for("only crashing pods", lambda: not good & app.pods().keys() and len(app.addresses()) == 3)
    app.apply("embedded", "app:crashing")

    app.kubectl("rollout", "undo", app.workload)
    assert app.settle("the undo") > token


@pytest.mark.parametrize(
    ("setting", "value"), [("image", f"app={MISSING_IMAGE}"), ("env", "LEASEHOLD_CLUSTER_NAME=other")]
)
def test_stalled_rollout_is_undone_after_two_good_pods_have_crashed(app, setting, value):
    app.apply("embedded")
    token = app.settle("the first start")
    good = sorted(app.ready_pods())
    app.kubectl("set", setting, app.workload, value)
    wait_for("the bad pod", lambda: len(app.addresses()) == 4)
    # Until every cache lists the bad pod.
    time.sleep(35)

    app.signal(good[:2])
    wait_for("the lost cluster", lambda: "the leases are lost" in app.log(good[2]))
    assert good[2] in app.ready_pods()
    app.kubectl("rollout", "undo", app.workload)
    assert app.settle("the undo") > token
