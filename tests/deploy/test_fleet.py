"""The commands for Docker Compose and the settings for systemd in docs/deployment.md, as they are written there."""

import json
import os
import re
import shutil
import stat
import subprocess

import pytest
import tomllib
from support import (
    PROFILE,
    ROOT,
    TIMEOUT_S,
    Project,
    agents,
    copy_program,
    docker,
    documented,
    has_cluster_name,
    inspect,
    run,
    take_lease,
    wait_for,
    wait_for_cluster,
)


def test_three_commands_lead_from_an_empty_folder_to_a_lease_with_tls(project):
    commands = documented("deployment.md", "Docker Compose").splitlines()
    assert len(commands) == 3 and not any(re.search("[;&|]", command) for command in commands)
    assert not list(project.folder.iterdir())
    output = [project.shell(command) for command in commands][-1]
    assert re.search(r"orders +\S+ +\d{10,} .* watchdog", output), output

    containers = project.containers()
    assert len(containers) == 3
    cluster = wait_for_cluster(containers)
    assert all(agent["certificate_expires"] for agent in agents(containers[0]))
    assert has_cluster_name(containers[0], project.folder.name) and not has_cluster_name(containers[0], "other")
    other_secret = project.shell("leasehold secret")
    stranger = ["exec", "--env", f"LEASEHOLD_SECRET={other_secret}", containers[0], "leasehold", "status"]
    refused = subprocess.run(["docker", *stranger], capture_output=True, text=True)
    assert refused.returncode == 1 and "secret" in refused.stdout + refused.stderr, refused
    wait_for("the health checks", lambda: all(inspect(c)["State"]["Health"]["Status"] == "healthy" for c in containers))
    secret = (project.folder / ".env").read_text().strip().removeprefix("LEASEHOLD_SECRET=")
    assert secret not in project.compose("logs")

    project.shell(documented("deployment.md", "Scaling and upgrading with Compose"))
    assert len(project.containers()) == 5
    assert wait_for_cluster(project.containers()) == cluster


def test_scaling_by_sigterm_keeps_the_cluster_and_its_leases(project):
    project.shell('"$SOURCE"/deploy/prepare')
    copy_program("/bin/sleep", project.folder / "image/root")
    service = {"environment": {"LEASEHOLD_PROFILE": PROFILE}, "healthcheck": {"disable": True}}
    (project.folder / "compose.override.yaml").write_text(json.dumps({"services": {"leasehold": service}}))
    project.scale(3)
    cluster = wait_for_cluster(project.containers())
    # Compose removes the containers with the highest numbers.
    survivor = f"{project.folder.name}-leasehold-1"
    docker("exec", "--detach", survivor, "leasehold", "run", "kept", "--", "/bin/sleep", "infinity")

    def token():
        holder = docker("exec", survivor, "leasehold", "holder", "kept", "--json")
        return re.findall(r'"token":"(\d+)"', holder)[:1]

    first_token = wait_for("the lease", token)
    for count in [9, 2, 1, 5]:
        project.scale(count)
        assert len(project.containers()) == count
        assert wait_for_cluster(project.containers()) == cluster, f"a new cluster with {count} replicas"
        assert token() == first_token
    assert "/bin/sleep" in docker("top", survivor)
    assert [inspect(container)["RestartCount"] for container in project.containers()] == [0] * 5


def test_the_same_file_on_every_machine_makes_a_cluster_that_survives_a_full_stop(image, network, tmp_path):
    settings = tmp_path / "etc"
    settings.mkdir()
    (settings / "agent.toml").write_text(documented("deployment.md", "systemd"))
    (settings / "secret").write_text(run(os.environ["LEASEHOLD_PROGRAM"], "secret"))
    (settings / "secret").chmod(0o600)
    os.chown(settings / "secret", 65532, 65532)
    host = tomllib.loads((settings / "agent.toml").read_text())["connect"][0].split(":")[0]
    containers = []
    for name in "abc":
        state = tmp_path / name
        state.mkdir()
        os.chown(state, 65532, 65532)
        mounts = ["--volume", f"{settings}:/etc/leasehold:ro", "--volume", f"{state}:/var/lib/leasehold"]
        containers.append(network.start(host, *mounts, "--env", "LEASEHOLD_CONFIG=/etc/leasehold/agent.toml", image))
    cluster, token = wait_for_cluster(containers), take_lease(containers[0])
    assert all(agent["durable"] for agent in agents(containers[0]))

    docker("stop", "--time=30", *containers)
    assert [inspect(container)["State"]["ExitCode"] for container in containers] == [0] * 3
    docker("start", *containers)
    assert wait_for_cluster(containers) == cluster
    assert take_lease(containers[1]) > token


def test_cluster_name_in_env_replaces_that_of_the_project(project: Project) -> None:
    project.shell('"$SOURCE"/deploy/prepare; echo LEASEHOLD_CLUSTER_NAME=shop >>.env')
    service = json.loads(project.compose("config", "--format=json"))["services"]["leasehold"]
    assert service["environment"]["LEASEHOLD_CLUSTER_NAME"] == "shop"


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ([], "it lacks SYS_ADMIN, NET_ADMIN, NET_RAW"),
        (["--user=0"], "it lacks SYS_ADMIN, NET_ADMIN\n"),
        (["--cap-add=SYS_ADMIN"], "can't create its hosts"),
    ],
)
def test_chaos_exec_in_a_container_names_options_that_are_enough(image: str, options: list[str], cause: str) -> None:
    def chaos_exec(*options: str) -> subprocess.CompletedProcess[str]:
        """The image has only the program, and this replica waits without taking a lease."""
        container = ["run", "--rm", "--pull=never", "--network=none", "--tmpfs=/tmp", "--workdir=/tmp", *options, image]
        command = ["chaos", "exec", "--grants-within=1s", "--", "leasehold", "agent"]
        return subprocess.run(["docker", *container, *command], capture_output=True, text=True, timeout=TIMEOUT_S)

    refused = chaos_exec(*options)
    assert refused.returncode == 69 and cause in refused.stderr, refused
    advice = re.search(r"\nhelp: start the container with `(.*)`", refused.stderr)[1]
    started = chaos_exec("--cap-drop=NET_RAW", *advice.split())
    assert started.returncode == 3 and "no lease was granted" in started.stderr, started


def test_preparing_again_keeps_the_secret_and_the_users_changes(project):
    (project.folder / ".env").write_text("OTHER=1")
    project.shell('"$SOURCE"/deploy/prepare; echo "# mine" >>compose.yaml; touch image/root/old')
    variables = (project.folder / ".env").read_text()
    assert re.fullmatch(r"OTHER=1\nLEASEHOLD_SECRET=\S+\n", variables)
    assert stat.S_IMODE((project.folder / ".env").stat().st_mode) == 0o600
    project.shell('"$SOURCE"/deploy/prepare')
    assert (project.folder / ".env").read_text() == variables
    assert (project.folder / "compose.yaml").read_text().endswith("# mine\n")
    assert not (project.folder / "image/root/old").exists()


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("missing", "is not a program;"),
        (ROOT / "deploy/prepare", "not a program for Linux"),
        (shutil.which("false"), "can't create a secret"),
        (os.path.abspath(os.environ["LEASEHOLD_PROGRAM"]), "./image exists"),
    ],
)
def test_prepare_says_why_it_fails_and_changes_nothing(tmp_path, program, reason):
    (tmp_path / "image").mkdir()
    (tmp_path / "image/photo.png").touch()
    done = subprocess.run([ROOT / "deploy/prepare", program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1 and reason in done.stderr, done
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["image", "photo.png"]
