"""Builds today's benchmarks with the library of the working tree, or with that of an earlier commit."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def resolve(commit: str) -> str:
    try:
        return git("rev-parse", "--quiet", "--verify", f"{commit}^{{commit}}").decode().strip()
    except subprocess.CalledProcessError:
        sys.exit(f"there is no commit {commit}; a shallow clone needs `git fetch --unshallow` first")


def workspace_with(commit: str) -> Path:
    """A workspace with today's benchmarks and settings, whose `leasehold` is that of the commit."""
    folder = TARGET / "against" / commit[:12]
    if not (folder / "library").exists():
        unpacked = folder / "unpacked"
        unpacked.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-x"], input=git("archive", commit), cwd=unpacked, check=True)
        # cargo wants each feature that the benchmarks name, also one that is turned off.
        manifest = (unpacked / "Cargo.toml").read_text()
        if "\ncron = " not in manifest:
            (unpacked / "Cargo.toml").write_text(manifest.replace("\n[features]\n", "\n[features]\ncron = []\n"))
        unpacked.rename(folder / "library")
    (folder / "benches").unlink(missing_ok=True)
    (folder / "benches").symlink_to(ROOT / "benches")
    tables = re.split(r"(?m)^(?=\[)", (ROOT / "Cargo.toml").read_text())
    shared = "".join(table for table in tables if re.match(r"\[(workspace\.|profile\.bench)", table))
    shared = re.sub(r"(?m)^leasehold = .*", 'leasehold = { path = "library", default-features = false }', shared)
    head = '[workspace]\nmembers = ["benches"]\nexclude = ["library"]\nresolver = "3"\n\n'
    (folder / "Cargo.toml").write_text(head + shared)
    shutil.copy(ROOT / "Cargo.lock", folder)
    return folder


def build(workspace: Path, benchmark: str, *arguments: str) -> Path:
    command = ["cargo", "bench", "-p", "benchmarks", "--bench", benchmark, "--no-run", *arguments]
    command += [f"--target-dir={TARGET}", "--message-format=json-render-diagnostics"]
    result = subprocess.run(command, cwd=workspace, stdout=subprocess.PIPE)
    if result.returncode != 0:
        sys.exit(f"the benchmark doesn't build in {workspace}")
    messages = map(json.loads, result.stdout.splitlines())
    return Path([message["executable"] for message in messages if message.get("executable")][-1])
