"""What the tests of deploy/ share. `.ci/containers` and `.ci/kubernetes` run them."""

import json
import os
import re
import secrets
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 180
# For the tests with many agents.
PROFILE = os.environ.get("LEASEHOLD_PROFILE", "default")
# With this option, Docker asks no server outside about a name that it doesn't know.
NO_OTHER_DNS = "--dns=127.0.0.1"


def run(*args, check=True, timeout=TIMEOUT_S, **options):
    """Runs a program, and returns its output."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    done = subprocess.run(list(map(str, args)), capture_output=True, text=True, timeout=timeout, **options)
    assert not check or done.returncode == 0, f"{args}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def docker(*args, **options):
    return run("docker", *args, **options)


def inspect(container):
    return json.loads(docker("inspect", container))[0]


def unique_name():
    return f"leasehold-test-{secrets.token_hex(4)}"


def wait_for(what, find, timeout=TIMEOUT_S):
    """Returns the first true result of `find`."""
    deadline = time.monotonic() + timeout
    while not (found := find()):
        assert time.monotonic() < deadline, f"waited {timeout} s for {what}"
        time.sleep(0.5)
    return found


def documented(page, heading, number=0):
    """A fenced block below a heading of a page in docs/, by default the first."""
    _, section = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")
    return re.findall(r"```\w+\n(.*?)\n *```", section, re.S)[number]


def user_environment(bin_folder, program=None):
    """The environment of a user who has installed the program, and has the repository in SOURCE."""
    bin_folder.mkdir()
    (bin_folder / "leasehold").symlink_to(Path(program or os.environ["LEASEHOLD_PROGRAM"]).resolve())
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("LEASEHOLD_")}
    return inherited | {"PATH": f"{bin_folder}:{os.environ['PATH']}", "SOURCE": str(ROOT)}


def copy_program(path, root):
    """Copies a program of this machine, with its libraries, into the root folder of an image."""
    for file in [path, *re.findall(r"/\S+", run("ldd", path))]:
        target = root / file.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)


def agents(container):
    """What `leasehold status` in this container says about each agent that it reaches."""
    lines = docker("exec", container, "leasehold", "status", "--json", check=False).splitlines()
    return [agent for agent in (json.loads(line) for line in lines if line.startswith("{")) if agent["reachable"]]


def wait_for_cluster(containers):
    """Waits until exactly these containers serve as one cluster, with up to three voters. Returns its id."""

    def cluster():
        found = agents(containers[0])
        clusters = {agent["cluster"] for agent in found}
        voters = [agent for agent in found if agent["role"] in ("leader", "follower")]
        serving = {agent["node"] for agent in found if agent["has_quorum"]}
        has_voters = len(voters) >= (3 if len(containers) >= 3 else 1)
        return len(serving) == len(containers) and len(clusters) == 1 and has_voters and clusters.pop()

    return wait_for(f"one cluster of {containers}", cluster)


def has_cluster_name(container: str, name: str) -> bool:
    """Whether the agent in this container accepts a client that asks for this name."""
    command = ["leasehold", "status", "--connect=127.0.0.1:7100", f"--cluster-name={name}"]
    return subprocess.run(["docker", "exec", container, *command], capture_output=True).returncode == 0


def take_lease(container):
    """Acquires a lease in this container, and returns its token."""
    command = ["leasehold", "run", "orders", "--", "leasehold", "holder", "orders", "--json"]
    return int(re.search(r'"token":"(\d+)"', docker("exec", container, *command))[1])


class Network:
    """A network without a way out, and containers in it."""

    def __init__(self, name):
        self.name = name
        self.containers = []

    def start(self, alias, *args):
        options = ["--detach", "--pull=never", "--network", self.name, "--network-alias", alias, NO_OTHER_DNS]
        self.containers.append(docker("run", *options, *args)[:12])
        return self.containers[-1]


@contextmanager
def private_network():
    network = Network(unique_name())
    docker("network", "create", "--internal", network.name)
    try:
        yield network
    finally:
        for container in network.containers:
            # pytest shows it if the test has failed.
            subprocess.run(["docker", "logs", "--tail=40", container], stderr=subprocess.STDOUT)
            docker("rm", "--force", "--volumes", container, check=False)
        docker("network", "rm", network.name)


class Project:
    """A folder for Docker Compose, empty at first."""

    def __init__(self, parent):
        self.folder = parent / unique_name()
        self.folder.mkdir()
        self.environment = user_environment(parent / "bin")

    def shell(self, command):
        return run("sh", "-ec", command, cwd=self.folder, env=self.environment)

    def compose(self, *args, **options):
        return docker("compose", *args, cwd=self.folder, env=self.environment, **options)

    def scale(self, count, *options):
        self.compose("up", "--detach", "--scale", f"leasehold={count}", *options)

    def containers(self):
        """The ids of the containers that run, which are also their host names. The oldest is first."""
        label = f"label=com.docker.compose.project={self.folder.name}"
        return docker("ps", "--quiet", "--filter", label).split()[::-1]

    def remove(self):
        if (self.folder / "compose.yaml").exists():
            print(self.compose("logs", "--tail=40", check=False))
            self.compose("down", "--timeout=0", "--volumes")
            # Unlike Compose, this also removes the layers.
            docker("rmi", f"{self.folder.name}-leasehold", check=False)
