"""Builds deploy/container/Containerfile, and runs the image.

No image is pulled, so both base images are stand-ins. The one for the build is a minimal Debian 12 with gcc, this
machine's Rust toolchain and its downloaded crates. The other one has only Debian's libraries of glibc and gcc.
"""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from support import ROOT, agents, docker, documented, inspect, run, take_lease, unique_name, wait_for_cluster

BUILD_TIMEOUT_S = 3600


def import_image(name, root, *files, variables):
    with subprocess.Popen(["tar", "--create", "--directory", root, *files], stdout=subprocess.PIPE) as tar:
        docker("import", "--change", f"ENV {variables}", "-", name, stdin=tar.stdout, timeout=BUILD_TIMEOUT_S)
    assert tar.returncode == 0


@pytest.fixture(scope="module")
def stand_ins(tmp_path_factory):
    root, build, base = tmp_path_factory.mktemp("debian"), unique_name(), unique_name()
    root.chmod(0o755)
    run("debootstrap", "--variant=minbase", "--include=gcc,libc6-dev", "bookworm", root, timeout=BUILD_TIMEOUT_S)
    run("cargo", "fetch", "--locked", cwd=ROOT, timeout=BUILD_TIMEOUT_S)
    toolchain = Path(run("rustc", "--print", "sysroot"))
    cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    for folder in ["bin", "lib"]:
        shutil.copytree(toolchain / folder, root / "rust" / folder, symlinks=True)
    for folder in ["cache", "index"]:
        shutil.copytree(cargo_home / "registry" / folder, root / "cargo/registry" / folder)
    listed = run("chroot", root, "dpkg", "--listfiles", "libc6", "libgcc-s1").splitlines()
    libraries = [file.lstrip("/") for file in listed if re.search(r"\.so\.\d", file)]
    try:
        path = "PATH=/usr/local/bin:/usr/bin:/bin"
        import_image(build, root, ".", variables=f"{path}:/rust/bin CARGO_HOME=/cargo CARGO_NET_OFFLINE=true")
        import_image(base, root, *libraries, variables=path)
        shutil.rmtree(root)
        yield ["--build-arg", f"BUILD_IMAGE={build}", "--build-arg", f"BASE_IMAGE={base}"]
    finally:
        docker("rmi", build, base, check=False)


@pytest.fixture(scope="module")
def built(stand_ins):
    name = unique_name()
    command = shlex.split(documented("../deploy/container/README.md", "Images"))
    command[command.index("-t") + 1] = name
    run(*command, "--network=none", *stand_ins, cwd=ROOT, timeout=BUILD_TIMEOUT_S)
    yield name
    docker("rmi", name)


def test_the_program_has_no_debug_tables(built, tmp_path):
    container, program = docker("create", "--pull=never", built), tmp_path / "leasehold"
    docker("cp", f"{container}:/usr/local/bin/leasehold", program)
    docker("rm", "--volumes", container)
    sections = run("readelf", "--section-headers", "--wide", program)
    print(f"\n{program} has {program.stat().st_size / 1e6:.1f} MB")
    assert ".text" in sections and ".debug_info" not in sections and ".debug_line" not in sections


def test_three_containers_grant_a_lease_without_root_and_stop_at_sigterm(built, network, tmp_path):
    tmp_path.chmod(0o755)
    (tmp_path / "agent.toml").write_text('discover = ["app:7100"]\nexpect = 3\ndata-dir = "/data/agent"\n')
    secret = docker("run", "--rm", "--pull=never", "--network=none", built, "secret")
    options = ["--env", f"LEASEHOLD_SECRET={secret}", "--env", "LEASEHOLD_CONNECT=app:7100"]
    containers = [network.start("app", *options, "--volume", f"{tmp_path}:/etc/leasehold:ro", built) for _ in range(3)]
    wait_for_cluster(containers)
    assert take_lease(containers[0]) < take_lease(containers[1])
    assert all(agent["durable"] for agent in agents(containers[0]))
    assert docker("top", containers[0], "-o", "pid,uid").split()[-1] == "65532"
    docker("stop", "--time=30", *containers)
    assert [inspect(container)["State"]["ExitCode"] for container in containers] == [0] * 3
