"""Finds the libraries that `.ci/run` builds. Checks that use them compile no dependency a second time."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
# The command of the step `lints`, which also has the client for Redis.
LINTED = "cargo clippy --locked --workspace --all-targets --features leasehold/redis -- -D warnings"
AS_SHIPPED = ".ci/shipped build --bin leasehold"


def version(artifact: dict[str, Any]) -> list[int]:
    text = re.split("[#@]", artifact["package_id"])[-1]
    return [int(number) for number in re.findall(r"\d+", text)]


def compiler_arguments(build: str, without: str | None = None) -> list[str]:
    """The arguments with which rustc and rustdoc find the libraries of this build. Builds the missing ones."""
    program, subcommand, *arguments = build.split()
    command = [program, subcommand, "--message-format=json-render-diagnostics", *arguments]
    messages = map(json.loads, subprocess.check_output(command, cwd=ROOT).splitlines())
    artifacts = [message for message in messages if "filenames" in message and not message["profile"]["test"]]
    files = {}
    # If there are two versions of a library, the later one counts.
    for artifact in sorted(artifacts, key=version):
        kind = artifact["target"]["kind"]
        # The libraries of macros and build scripts have no debug assertions.
        if kind == ["proc-macro"] or ({"lib", "rlib"} & {*kind} and artifact["profile"]["debug_assertions"]):
            files[artifact["target"]["name"]] = Path(artifact["filenames"][0])

    # Each library has its own folder, and the named ones need the others.
    folders = {Path(artifact["filenames"][0]).parent for artifact in artifacts}
    named = [f"--extern={name}={file}" for name, file in files.items() if name != without]
    return [f"-Ldependency={folder}" for folder in folders] + named
