"""A namespace on the node of `node/run`, and what an operator does in it."""

import json
import os
import shutil
import signal
import ssl
import time
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from holders import Holders
from support import ROOT, documented, run, unique_name, user_environment, wait_for

# Every history must end by itself this long after the operator's last command.
RECOVERY_S = 600
# Longer than the DNS cache, the wait for a leader and `minReadySeconds` together.
STALL_S = 90
# Half of the ttl, so a handover can't have waited for an expiry.
HANDOVER_S = 5
# Nothing listens on this port of the node.
MISSING_IMAGE = "localhost:1/missing:1"
LABEL = "app.kubernetes.io/name"
HEADINGS = {
    "embedded": "An agent in your own Deployment",
    "sidecar": "An agent as a sidecar",
    "cron-job": "A CronJob",
    "memory": "Agents in a StatefulSet",
    "volumes": "StatefulSet with volumes",
}
# Relative to docs/.
KUBERNETES_README = "../deploy/kubernetes/README.md"


def documented_recipe(variant, number=0):
    """A block of commands for a folder in deploy/kubernetes/. The manual has only those of the usual case."""
    return documented("deployment.md" if variant == "embedded" else KUBERNETES_README, HEADINGS[variant], number)


def is_ready(pod):
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Namespace:
    """It has the strictest policy for pods, and the secret of one workload: `deployment/app` or the StatefulSet."""

    def __init__(self, folder, workload):
        self.name = unique_name()
        self.workload = workload
        self.kind, self.app = workload.split("/")
        self.source = folder / "source"
        self.environment = user_environment(folder / "bin")
        self.environment |= {"KUBECONFIG": shutil.copy(os.environ["KUBECONFIG"], folder), "SOURCE": str(self.source)}

        config = json.loads(self.kubectl("config", "view", "--raw", "--output=json"))
        self.server = config["clusters"][0]["cluster"]["server"]
        self.headers = {"Authorization": f"Bearer {config['users'][0]['user']['token']}"}
        self.tls = ssl.create_default_context(cafile="/run/node/node.crt")

        self.kubectl("create", "namespace", self.name)
        self.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")
        self.kubectl("config", "set-context", "--current", "--namespace", self.name)
        recipe = documented_recipe("embedded" if self.app == "app" else "memory")
        for create_secret in recipe.splitlines()[:-1]:
            self.shell(create_secret)
        self.holders = Holders(self.addresses if self.app == "app" else dict)

    def kubectl(self, *args, **options):
        return run("kubectl", *args, env=self.environment, **options)

    def shell(self, commands):
        """kubectl refuses unknown fields. A warning, for example about a deprecated one, is a failure, too."""
        output = run("sh", "-ec", f"exec 2>&1\n{commands}", env=self.environment, timeout=RECOVERY_S)
        assert "warning" not in output.lower(), output

    def request(self, path, api="api/v1", body=None, method=None):
        """For loops: each start of kubectl takes processor time from the agents."""
        url = f"{self.server}/{api}/namespaces/{self.name}/{path}"
        headers = self.headers | {"Content-Type": "application/json"}
        request = Request(url, body and json.dumps(body).encode(), headers, method=method)
        with urlopen(request, timeout=60, context=self.tls) as answer:
            return json.load(answer)

    def create(self, kind, name, spec):
        body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.kubectl("create", "--filename=-", input=json.dumps(body))

    def apply(self, variant, image=None, patch=(), commit=None):
        """Writes an image and a JSON patch into a copy of the manifests, and applies it with the manual's command."""
        shutil.rmtree(self.source, ignore_errors=True)
        if commit:
            self.source.mkdir()
            run("sh", "-c", f"git archive {commit} deploy | tar -x -C {self.source}", cwd=ROOT)
        else:
            shutil.copytree(ROOT / "deploy", self.source / "deploy")

        file = self.source / "deploy/kubernetes" / variant.replace("volumes", "memory") / "kustomization.yaml"
        text = file.read_text()
        if image:
            name, _, tag = image.rpartition(":")
            text = text.replace(f"newName: {self.app}", f"newName: {name}", 1)
            text = text.replace("newTag: latest", f'newTag: "{tag}"', 1)
        if patch:
            target = {"kind": "Deployment|StatefulSet|CronJob"}
            text += f"patches: {json.dumps([{'target': target, 'patch': json.dumps(patch)}])}\n"
        file.write_text(text)
        self.shell(documented_recipe(variant).splitlines()[-1])

    def pods(self, label=None):
        pods = self.request(f"pods?labelSelector={LABEL}={label or self.app}")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def ready_pods(self):
        return {name for name, pod in self.pods().items() if is_ready(pod)}

    def addresses(self):
        return {name: pod["status"]["podIP"] for name, pod in self.pods().items() if "podIP" in pod["status"]}

    def log(self, pod):
        return "".join(file.read_text() for file in sorted(Path("/var/log/pods").glob(f"{self.name}_{pod}_*/*/*.log")))

    def signal(self, pods, number=signal.SIGKILL):
        found = self.pods()
        for pod in pods:
            container = found[pod]["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
            task = Path("/run/containerd/io.containerd.runtime.v2.task/k8s.io", container)
            os.kill(int((task / "init.pid").read_text()), number)

    def is_rolled_out(self):
        workload = self.request(f"{self.kind}s/{self.app}", "apis/apps/v1")
        status = workload["status"]
        pods = self.pods()
        return (
            status.get("observedGeneration") == workload["metadata"]["generation"]
            and workload["spec"]["replicas"] == status.get("updatedReplicas") == len(pods)
            and all(map(is_ready, pods.values()))
        )

    def leasehold(self, *args, **options):
        """Runs the command line in one of the pods."""
        return self.kubectl("exec", min(self.ready_pods()), "--", "leasehold", *args, **options)

    def present_token(self):
        """That of the replicas' holder, or of a new lease from the StatefulSet."""
        if self.app == "app":
            now = time.monotonic()
            return wait_for("a holder", lambda: self.holders.since(now), RECOVERY_S)[0].token
        command = ["run", "orders", "--", "leasehold", "holder", "orders", "--json"]
        return int(json.loads(self.leasehold(*command, timeout=RECOVERY_S))["token"])

    def settle(self, what):
        """Waits until every pod is of the last release and ready, and a lease is held. Returns its token."""
        begin = time.monotonic()
        wait_for(what, self.is_rolled_out, RECOVERY_S)
        token = self.present_token()

        took = time.monotonic() - begin
        print(f"{what}: {took:.0f} s")
        assert took < RECOVERY_S
        return token

    @contextmanager
    def keeping_leases(self):
        """A client in a pod of its own holds one lease all the time, and the replicas hand theirs over at once."""
        spec = self.request(f"{self.kind}s/{self.app}", "apis/apps/v1")["spec"]["template"]["spec"]
        [service] = self.request("services")["items"]
        [container] = spec["containers"]
        client = {
            "name": "client",
            "image": "leasehold",
            "imagePullPolicy": "Never",
            "args": ["run", "kept", f"--connect={service['metadata']['name']}:7100", "--"],
            "env": [{"name": "LEASEHOLD_SECRET_FILE", "value": "/etc/leasehold/secret"}],
            # Without a request, a pod gets only the processor time that the others leave.
            "resources": {"requests": {"cpu": "100m"}},
            "securityContext": container["securityContext"],
            "volumeMounts": [{"name": "secret", "mountPath": "/etc/leasehold"}],
        }
        client["args"] += ["python", "-uc", "import signal; print('has the lease'); signal.pause()"]
        self.create("Pod", "client", spec | {"containers": [client], "initContainers": [], "restartPolicy": "Never"})
        wait_for("the client", lambda: "has the lease" in self.log("client"))
        token = json.loads(self.leasehold("holder", "kept", "--json"))["token"]
        begin = time.monotonic()

        yield

        assert is_ready(self.request("pods/client")), self.log("client")
        assert json.loads(self.leasehold("holder", "kept", "--json"))["token"] == token
        if self.app == "app":
            gap = self.holders.longest_gap(begin)
            print(f"the longest time without a holder: {gap:.1f} s")
            assert gap < HANDOVER_S
        self.kubectl("delete", "pod", "client")

    def drain(self):
        """Evicts each pod as soon as the disruption budget allows it, as a drain of one node after the other does."""
        for pod in self.pods():
            wait_for(f"the eviction of {pod}", lambda pod=pod: self.evict(pod), RECOVERY_S)
        self.settle("the last pod of a drain")

    def evict(self, pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        try:
            return self.request(f"pods/{pod}/eviction", body=eviction)
        except HTTPError as error:
            assert error.code == HTTPStatus.TOO_MANY_REQUESTS, error

    def print_state(self):
        print(self.kubectl("get", "pods", "--output=wide"))
        for pod in self.request("pods")["items"]:
            name = pod["metadata"]["name"]
            print(f"--- {name}", *self.log(name).splitlines()[-30:], sep="\n")

    def remove(self):
        self.kubectl("delete", "namespace", self.name, "--wait=false")
        self.holders.stop_and_check()
