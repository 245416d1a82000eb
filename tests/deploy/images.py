"""Builds the images of the tests on Kubernetes, and imports them into the node's containerd."""

import hashlib
import json
import os
import platform
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path

import leasehold
from support import ROOT, copy_program, documented, run

BIN = "usr/local/bin"
IDLE = """
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) { signal(SIGTERM, end); for (;;) pause(); }
"""


def add_program(root, path):
    """Without its symbols, which are most of a debug build."""
    copy_program(str(path), root)
    copy = (root / path.relative_to("/")).rename(root / BIN / path.name)
    run("strip", copy)


def add_python(root):
    python = Path(sys.executable).resolve()
    library = Path(sysconfig.get_path("stdlib"))
    copy = root / library.relative_to("/")
    shutil.copytree(library, copy, ignore=shutil.ignore_patterns("site-packages", "test", "config-*", "*.opt-?.pyc"))
    for program in [python, *library.glob("lib-dynload/*.so")]:
        copy_program(str(program), root)
    (root / BIN / "python").symlink_to(python)

    shutil.copytree(Path(leasehold.__file__).parent, copy / "leasehold")
    run("strip", *copy.glob("leasehold/*.so"))
    # Where `pip install --target` puts the program, which `per_host` starts.
    (copy / "bin").symlink_to(f"/{BIN}")
    shutil.copy(ROOT / "bindings/python/examples/replica.py", root)
    shutil.copy(ROOT / "tests/deploy/sidecar_client.py", root)
    (root / "app.py").write_text(documented("service.md", "The program"))


def import_images(root, entrypoints):
    """Each image has the same files."""
    folder = root.with_suffix(".image")
    folder.mkdir()
    run("tar", "--create", "--mode=a+rX", "--file", folder / "layer.tar", "--directory", root, ".")
    with open(folder / "layer.tar", "rb") as layer:
        digest = hashlib.file_digest(layer, "sha256").hexdigest()

    manifest = []
    for number, (name, entrypoint) in enumerate(entrypoints.items()):
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {"User": "65532:65532", "Entrypoint": entrypoint, "Env": [f"PATH=/{BIN}"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        (folder / f"{number}.json").write_text(json.dumps(config))
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": ["layer.tar"]})
    (folder / "manifest.json").write_text(json.dumps(manifest))
    run("sh", "-c", "tar -c . | ctr --namespace k8s.io images import -", cwd=folder)


def root_with_programs(root, build):
    (root / BIN).mkdir(parents=True)
    for program in ["leasehold", "examples/replica"]:
        add_program(root, Path(build, program).resolve())
    return root


def main(folder):
    released = root_with_programs(folder / "released", os.environ["LEASEHOLD_RELEASED_BUILD"])
    import_images(released, {"leasehold:released": ["leasehold"], "app:released": ["replica"]})

    present = root_with_programs(folder / "present", os.environ["LEASEHOLD_BUILD"])
    add_python(present)
    run("cc", "-x", "c", "-", "-o", present / BIN / "idle", input=IDLE)
    entrypoints = {
        "idle:latest": ["idle"],
        "leasehold:latest": ["leasehold"],
        "report:latest": ["leasehold"],
        "app:latest": ["replica"],
        "app:python": ["python", "/replica.py"],
        "app:client": ["python", "/sidecar_client.py"],
        "app:tutorial": ["python", "/app.py"],
        "app:crashing": ["leasehold", "--no-such-flag"],
    }
    import_images(present, entrypoints)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
