"""The two StatefulSets, the sidecar, the CronJob and the tutorial's program."""

import json
import os
import re
import shlex
import subprocess
import time
from base64 import b64encode
from urllib.request import Request, urlopen

import pytest
from namespace import KUBERNETES_README, MISSING_IMAGE, RECOVERY_S, Namespace, documented_recipe
from support import documented, wait_for


def create_volumes(namespace, folder):
    """Of the kind `local`, because `hostPath` ignores `fsGroup`."""
    this_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(3):
        path = folder / f"volume-{number}"
        (path / "lost+found").mkdir(parents=True)
        spec = {
            "capacity": {"storage": "2Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "claimRef": {"namespace": namespace.name, "name": f"data-leasehold-{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [this_node]}},
        }
        namespace.create("PersistentVolume", f"{namespace.name}-{number}", spec)


def own_status(namespace, *options):
    output = namespace.leasehold("status", "--json", "--connect=127.0.0.1:7100", *options)
    return json.loads(output.splitlines()[0])


@pytest.mark.parametrize("variant", ["memory", "volumes"])
def test_stateful_set_of_the_last_release_is_upgraded_named_and_drained(stateful_set, variant, tmp_path):
    create_volumes(stateful_set, tmp_path)
    variable = "/spec/template/spec/containers/0/env/3"
    no_name = [
        {"op": "test", "path": f"{variable}/name", "value": "LEASEHOLD_CLUSTER_NAME"},
        {"op": "remove", "path": variable},
    ]
    stateful_set.apply(variant, "leasehold:released", no_name, os.environ["RELEASE"])
    token = stateful_set.settle("the first start")

    with stateful_set.keeping_leases():
        stateful_set.apply(variant)
        if variant == "volumes":
            stateful_set.shell(documented_recipe(variant, 1))
        assert stateful_set.settle("the upgrade") > token
        stateful_set.drain()
    assert own_status(stateful_set, f"--cluster-name=leasehold.{stateful_set.name}")["has_quorum"]


def test_sidecars_replace_a_bad_release_and_keep_the_leases_in_a_rollout(app):
    app.apply("embedded", MISSING_IMAGE)
    wait_for("the pods", lambda: len(app.addresses()) == 3)
    app.apply("sidecar", "app:client")
    token = app.settle("the first release")

    with app.keeping_leases():
        app.kubectl("rollout", "restart", app.workload)
        assert app.settle("the rollout") > token


def test_stateful_set_shows_its_dashboard_and_scales(stateful_set):
    stateful_set.apply("memory")
    token = stateful_set.settle("the first start")

    print_password, port_forward = documented(KUBERNETES_README, "The dashboard of a StatefulSet").splitlines()
    password = subprocess.check_output(print_password, shell=True, env=stateful_set.environment).strip()
    headers = {"Authorization": f"Basic {b64encode(b'me:' + password).decode()}"}
    command = shlex.split(port_forward)
    with subprocess.Popen(command, env=stateful_set.environment, stdout=subprocess.PIPE) as forward:
        try:
            assert b"Forwarding" in forward.stdout.readline()
            for path, text in [("", "<html"), ("v1/members", "leasehold-2"), ("v1/history?name=orders", str(token))]:
                request = Request(f"http://localhost:8080/{path}", headers=headers)
                assert text in urlopen(request, timeout=60).read().decode()
        finally:
            forward.terminate()

    with stateful_set.keeping_leases():
        stateful_set.shell(documented(KUBERNETES_README, "Scaling the StatefulSet"))
        assert stateful_set.settle("scaling") > token
    assert "leasehold-4" in stateful_set.leasehold("members")


def test_volumes_keep_the_cluster_when_all_pods_are_replaced(stateful_set, tmp_path):
    create_volumes(stateful_set, tmp_path)
    stateful_set.apply("volumes")
    token = stateful_set.settle("the first start")
    before = own_status(stateful_set)
    addresses = set(stateful_set.addresses().values())

    stateful_set.kubectl("delete", "pods", "--all")
    assert stateful_set.settle("the replacement") > token
    assert not addresses & set(stateful_set.addresses().values())
    assert before["durable"] and own_status(stateful_set)["cluster"] == before["cluster"]


def test_cron_job_blocks_no_bootstrap_repeats_a_failure_and_runs_once(app):
    def start(job, exit_code):
        command = ["python", "-c", f"print('the report runs'); raise SystemExit({exit_code})"]
        patch = [
            {"op": "add", "path": "/spec/suspend", "value": True},
            {"op": "add", "path": "/spec/jobTemplate/spec/backoffLimit", "value": 1},
            {"op": "replace", "path": "/spec/jobTemplate/spec/template/spec/containers/0/args", "value": command},
            {"op": "replace", "path": "/spec/jobTemplate/spec/template/spec/containers/0/command/4", "value": cron},
        ]
        app.apply("cron-job", patch=patch)
        app.kubectl("create", "job", job, "--from=cronjob/report")

    def runs(job, condition):
        app.kubectl("wait", f"job/{job}", f"--for=condition={condition}", "--timeout=3m", timeout=RECOVERY_S)
        return sum("the report runs" in app.log(pod) for pod in app.pods("report") if pod.startswith(job))

    cron = "0 2 * * *"
    start("early", 0)
    wait_for("the job", lambda: [pod for pod in app.pods("report").values() if pod["status"]["phase"] == "Running"])
    app.apply("embedded")
    app.settle("the first start")
    assert runs("early", "Failed") == 0, "a new cluster skips the slot under way"

    # A daily slot that begins in the new cluster.
    cron = time.strftime("%S %M %H * * *", time.gmtime(time.time() + 1))
    start("failing", 1)
    assert runs("failing", "Failed") == 2

    for job, expected in [("good", 1), ("duplicate", 0)]:
        start(job, 0)
        assert runs(job, "Complete") == expected
    assert any("already_ran" in app.log(pod) for pod in app.pods("report") if pod.startswith("duplicate"))


def test_cron_job_fails_without_a_cluster(app: Namespace) -> None:
    command = "/spec/jobTemplate/spec/template/spec/containers/0/command"
    patch = [
        {"op": "add", "path": "/spec/suspend", "value": True},
        {"op": "add", "path": "/spec/jobTemplate/spec/backoffLimit", "value": 0},
        {"op": "test", "path": f"{command}/8", "value": "--wait"},
        {"op": "replace", "path": f"{command}/9", "value": "5s"},
    ]
    app.apply("cron-job", patch=patch)
    app.kubectl("create", "job", "alone", "--from=cronjob/report")
    app.kubectl("wait", "job/alone", "--for=condition=Failed", "--timeout=3m", timeout=RECOVERY_S)

    [pod] = app.pods("report")
    assert "app-agents:7100" in app.log(pod)


def test_python_program_of_the_tutorial_works_and_another_pod_goes_on(app: Namespace) -> None:
    """The third pod starts last, and DNS has cached a list without it. So the cluster forms late."""
    container = "/spec/template/spec/containers/0"
    http = {"name": "LEASEHOLD_HTTP", "value": "0.0.0.0:7180"}
    probe = {"httpGet": {"path": "/readyz?rollout", "port": 7180, "scheme": "HTTPS"}, "periodSeconds": 2}
    patch = [
        {"op": "add", "path": f"{container}/env/-", "value": http},
        {"op": "replace", "path": f"{container}/readinessProbe", "value": probe},
        {"op": "replace", "path": "/spec/replicas", "value": 2},
    ]
    app.apply("embedded", "app:tutorial", patch)
    seen = set()

    def printed(words: str) -> list[tuple[str, str, str]]:
        """The time, the pod and the rest of each such line. The log of a pod goes with the pod."""
        for pod in app.pods():
            lines = re.findall(r"^(\S+) stdout F (.*)\n", app.log(pod), re.MULTILINE)
            seen.update((moment, pod, text) for moment, text in lines)
        return sorted((at, pod, text.removeprefix(words)) for at, pod, text in seen if text.startswith(words))

    def tokens() -> list[tuple[int, str]]:
        return [(int(token), pod) for _, pod, token in printed("relaying with token ")]

    def slots() -> list[str]:
        return [slot for _, _, slot in printed("reporting for ")]

    def is_each_pod_holder_or_queued() -> bool:
        report = json.loads(app.leasehold("holder", "relay", "--json", "--connect=127.0.0.1:7100"))
        return {entry["agent"].split("/")[0] for entry in report["held_by"] + report["queue"]} == app.pods().keys()

    wait_for("two pods", app.is_rolled_out, RECOVERY_S)
    wait_for("their warnings", lambda: all("waiting for more agents" in app.log(pod) for pod in app.pods()))
    app.kubectl("scale", app.workload, "--replicas=3")
    wait_for("the third pod", app.is_rolled_out, RECOVERY_S)
    app.leasehold("status", "--wait=9m", "--connect=app-agents:7100", timeout=RECOVERY_S)
    wait_for("the loop of each pod", is_each_pod_holder_or_queued)
    wait_for("the relay and two reports", lambda: tokens() and len(slots()) >= 2)

    token, holder = tokens()[-1]
    app.kubectl("delete", "pod", holder, "--wait=false")
    wait_for("another pod", lambda: tokens()[-1][1] != holder)
    wait_for("the end of the pod", lambda: slots() and holder not in app.pods())
    reports = len(slots())
    wait_for("a further report", lambda: len(slots()) > reports)
    wait_for("the new pod", app.is_rolled_out, RECOVERY_S)
    wait_for("the loop of the new pod", is_each_pod_holder_or_queued)

    relayed, reported = tokens(), slots()
    print(f"the terms: {sorted(set(relayed))}; {len(reported)} reports")
    assert relayed[-1][0] > token and relayed == sorted(relayed) and len(set(relayed)) == len(dict(relayed))
    assert reported == sorted(set(reported))
