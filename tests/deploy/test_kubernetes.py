"""The commands of docs/kubernetes.md, against a real API server and real controllers.

There is no kubelet. Instead, the test starts each pod that the controller has created as a Docker container, with the
pod's arguments, variables, user and volumes. Docker's DNS stands in for the headless service.
"""

import base64
import ctypes
import json
import os
import socket
import socketserver
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection

import pytest
from control_plane import control_plane
from support import (
    TIMEOUT_S,
    agents,
    docker,
    documented,
    inspect,
    run,
    take_lease,
    unique_name,
    user_environment,
    wait_for,
    wait_for_cluster,
)


@pytest.fixture(scope="module")
def kubeconfig(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as config:
        yield config


class Namespace:
    """A new namespace with the strictest policy for pods, and what a kubelet would do for it."""

    def __init__(self, kubeconfig, folder, network, image):
        self.folder, self.network, self.image = folder, network, image
        self.environment = user_environment(folder / "bin")
        self.environment |= {"KUBECONFIG": str(kubeconfig), "KUBECACHEDIR": str(folder / "cache")}
        name = unique_name()
        self.kubectl("create", "namespace", name)
        self.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        self.kubectl("config", "set-context", "--current", "--namespace", name)

    def kubectl(self, *args):
        return run("kubectl", *args, env=self.environment)

    def get(self, *args):
        return json.loads(self.kubectl("get", *args, "--output=json"))

    def shell(self, commands):
        """kubectl refuses unknown fields. A warning, for example about a deprecated one, is a failure, too."""
        output = run("sh", "-ec", f"exec 2>&1\n{commands}", env=self.environment)
        assert "warning" not in output.lower(), output

    def pods(self, count):
        """No pod ever becomes ready here. So there are several only if they start in parallel."""
        return wait_for(f"{count} pods", lambda: len(pods := self.get("pods")["items"]) == count and pods)

    def volume(self, volume, group):
        if "secret" in volume:
            path = self.folder / volume["secret"]["secretName"]
            path.mkdir(exist_ok=True)
            for name, data in self.get("secret", path.name)["data"].items():
                if not (path / name).exists():
                    (path / name).write_bytes(base64.b64decode(data))
                    (path / name).chmod(volume["secret"]["defaultMode"])
                    os.chown(path / name, 0, group)
        else:
            path = self.folder / self.get("pvc", volume["persistentVolumeClaim"]["claimName"])["metadata"]["name"]
            (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        return path

    def start(self, pod):
        spec = pod["spec"]
        [container], security = spec["containers"], spec["securityContext"]
        assert not spec["enableServiceLinks"] and container["securityContext"]["readOnlyRootFilesystem"]
        options = [
            f"--hostname={spec['hostname']}", f"--user={security['runAsUser']}:{security['fsGroup']}", "--read-only",
            "--cap-drop=ALL", f"--stop-timeout={spec['terminationGracePeriodSeconds']}",
            *(f"--env={variable['name']}={variable['value']}" for variable in container["env"]),
        ]  # fmt: skip
        paths = {volume["name"]: self.volume(volume, security["fsGroup"]) for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            options.append(f"--volume={paths[mount['name']]}:{mount['mountPath']}:{mode}")
        started = self.network.start(spec["subdomain"], *options, self.image, *container["args"])
        status = {"phase": "Running", "podIP": self.address(started), "podIPs": [{"ip": self.address(started)}]}
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--type=merge", "--patch", patch)
        return started

    def address(self, container):
        return inspect(container)["NetworkSettings"]["Networks"][self.network.name]["IPAddress"]

    def listed_addresses(self):
        """What the DNS name of the service would lead to."""
        slices = self.get("endpointslices", "--selector=kubernetes.io/service-name=leasehold")["items"]
        endpoints = [endpoint for piece in slices for endpoint in piece["endpoints"] or []]
        return {endpoint["addresses"][0] for endpoint in endpoints if endpoint["conditions"]["ready"]}

    def probe(self, pod, container, kind):
        """The status of the answer to a probe, or None. A kubelet doesn't verify the certificate."""
        [spec] = pod["spec"]["containers"]
        request = spec[kind]["httpGet"]
        [port] = [port["containerPort"] for port in spec["ports"] if port["name"] == request["port"]]
        assert request["scheme"] == "HTTPS"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with suppress(OSError):
            return get(HTTPSConnection(self.address(container), port, context=context, timeout=10), request["path"])[0]


@pytest.fixture
def namespace(kubeconfig, tmp_path, network, image):
    return Namespace(kubeconfig, tmp_path, network, image)


def get(connection, path):
    connection.request("GET", path)
    answer = connection.getresponse()
    status, body = answer.status, answer.read().decode()
    connection.close()
    return status, body


@contextmanager
def port_forward(container, port):
    """Forwards a free port to loopback in the network of the container, as `kubectl port-forward` does."""

    def connect():
        with open(f"/proc/{inspect(container)['State']['Pid']}/ns/net") as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0, "entering a container's network needs root"
        return socket.create_connection(("127.0.0.1", port))

    def copy(source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Forward(socketserver.BaseRequestHandler):
        def handle(self):
            # Only the thread of this connection changes its network.
            with connect() as inner, ThreadPoolExecutor() as threads:
                threads.submit(copy, inner, self.request)
                copy(self.request, inner)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forward) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def test_the_pods_form_a_cluster_pass_their_probes_and_show_the_page(namespace):
    namespace.shell(documented("kubernetes.md", "Installing"))
    pods = namespace.pods(3)
    assert namespace.get("service", "leasehold")["spec"]["clusterIP"] == "None"
    wait_for("the budget", lambda: namespace.get("pdb", "leasehold")["status"]["expectedPods"] == 3)
    assert namespace.get("pdb", "leasehold")["status"]["desiredHealthy"] == 2

    # Alone, an agent lives, isn't ready, and is listed all the same.
    first = namespace.start(pods[0])
    wait_for("the liveness probe", lambda: namespace.probe(pods[0], first, "livenessProbe") == 200)
    assert namespace.probe(pods[0], first, "readinessProbe") == 503
    wait_for("the service", lambda: namespace.listed_addresses() == {namespace.address(first)})

    containers = [first, *map(namespace.start, pods[1:])]
    wait_for("the readiness probe", lambda: namespace.probe(pods[0], first, "readinessProbe") == 200)
    cluster = wait_for_cluster(containers)
    assert {agent["agent"] for agent in agents(first)} == {pod["metadata"]["name"] for pod in pods}
    token = take_lease(first)

    forwarded = documented("kubernetes.md", "The dashboard").split(":")[-1]
    with port_forward(first, int(forwarded)) as port:
        for path, text in [("/", "<html"), ("/v1/members", "leasehold-2"), ("/v1/history?name=orders", str(token))]:
            status, body = get(HTTPConnection("localhost", port, timeout=TIMEOUT_S), path)
            assert status == 200 and text in body, (path, status, body)

    namespace.shell(documented("kubernetes.md", "Scaling"))
    containers += map(namespace.start, namespace.pods(5)[3:])
    assert wait_for_cluster(containers) == cluster


def test_pods_with_volumes_keep_their_cluster_when_all_return_with_new_addresses(namespace):
    create_secret = documented("kubernetes.md", "Installing").splitlines()[0]
    namespace.shell(f"{create_secret}\n{documented('kubernetes.md', 'With volumes')}")
    pods = namespace.pods(3)
    containers = [namespace.start(pod) for pod in pods]
    cluster, token = wait_for_cluster(containers), take_lease(containers[0])
    assert all(agent["durable"] for agent in agents(containers[0]))
    old_addresses = set(map(namespace.address, containers))

    docker("stop", *containers)
    assert [inspect(container)["State"]["ExitCode"] for container in containers] == [0] * 3
    # Other containers take the old addresses. `run` waits for ever for an agent.
    for _ in containers:
        namespace.network.start("other", namespace.image, "run", "nothing", "--connect=127.0.0.1:1", "--", "leasehold")
    containers = [namespace.start(pod) for pod in pods]
    assert not old_addresses & set(map(namespace.address, containers))
    assert wait_for_cluster(containers) == cluster
    assert take_lease(containers[0]) > token
