"""Builds the package with maturin, and adds the program `leasehold`.

maturin builds either a module or a program. This backend builds the program, and gives it to maturin as a script of the
wheel. So pip installs the executable itself: it starts without Python, and `leasehold run` can execute it again.

The README is the description of the package, and `portable_links.py` adapts its links.

`pip install --config-settings program=PATH` takes a program that is already built.
"""

from __future__ import annotations

import argparse
import base64
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import maturin
from portable_links import with_portable_links

Settings = Mapping[str, Any] | None

PACKAGE = Path(__file__).resolve().parent
REPOSITORY = PACKAGE.parents[1]
WHEEL_DATA = PACKAGE / "leasehold._native.data"
"""maturin adds the folder with this name to the wheel."""
SHARED_FEATURES = ["--features", "program"]
"""With these arguments, the builds of the program and of the module share all compiled dependencies."""

os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def build_wheel(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    wheels, metadata = os.path.abspath(wheel_directory), metadata_directory and os.path.abspath(metadata_directory)
    with _program_in_wheel(config_settings) as settings, _in_package():
        return _with_description(wheels, maturin.build_wheel(wheels, settings, metadata))


def build_editable(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    wheels, metadata = os.path.abspath(wheel_directory), metadata_directory and os.path.abspath(metadata_directory)
    with _program_in_wheel(config_settings) as settings, _in_package():
        return _with_description(wheels, maturin.build_editable(wheels, settings, metadata))


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Settings = None) -> str:
    folder = os.path.abspath(metadata_directory)
    with _in_package():
        dist_info: str = maturin.prepare_metadata_for_build_wheel(folder, config_settings)
    metadata = Path(folder, dist_info, "METADATA")
    metadata.write_bytes(_portable_metadata(metadata.read_bytes()))
    return dist_info


prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_sdist(sdist_directory: str, config_settings: Settings = None) -> str:
    """The files of the repository, because maturin's own selection lacks the program."""
    with tempfile.TemporaryDirectory() as folder:
        dist_info = prepare_metadata_for_build_wheel(folder, config_settings)
        metadata = Path(folder, dist_info, "METADATA").read_bytes()
    name = dist_info.removesuffix(".dist-info")
    project = (PACKAGE / "pyproject.toml").read_text(encoding="utf-8")
    project = project.replace('backend-path = ["."]', 'backend-path = ["bindings/python"]')
    project = project.replace('readme = "README.md"', 'readme = "bindings/python/README.md"')
    files = subprocess.check_output(["git", "ls-files", "-z"], cwd=REPOSITORY).split(b"\0")[:-1]
    with tarfile.open(Path(sdist_directory, f"{name}.tar.gz"), "w:gz", dereference=True) as archive:
        for file in map(os.fsdecode, files):
            archive.add(REPOSITORY / file, f"{name}/{file}")
        for file, content in (("PKG-INFO", metadata), ("pyproject.toml", project.encode())):
            entry = archive.gettarinfo(PACKAGE / "pyproject.toml", f"{name}/{file}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return f"{name}.tar.gz"


def _portable_metadata(metadata: bytes) -> bytes:
    fields, separator, description = metadata.decode().partition("\n\n")
    return (fields + separator + with_portable_links(description, "bindings/python")).encode()


def _with_description(folder: str, wheel: str) -> str:
    """Rewrites the metadata in the wheel, and its checksum. maturin can only take the README as it is."""
    with zipfile.ZipFile(Path(folder, wheel)) as archive:
        entries = archive.infolist()
        files = {entry.filename: archive.read(entry) for entry in entries}
    (name,) = (name for name in files if name.endswith(".dist-info/METADATA"))
    files[name] = _portable_metadata(files[name])
    digest = base64.urlsafe_b64encode(hashlib.sha256(files[name]).digest()).rstrip(b"=").decode()
    record, row = name.replace("METADATA", "RECORD"), f"{name},sha256={digest},{len(files[name])}"
    files[record] = re.sub(rf"(?m)^{re.escape(name)},[^\r\n]*", row, files[record].decode()).encode()
    with zipfile.ZipFile(Path(folder, wheel), "w") as archive:
        for entry in entries:
            archive.writestr(entry, files[entry.filename])
    return wheel


@contextmanager
def _in_package() -> Iterator[None]:
    """The build of a source distribution begins at the root of the repository."""
    before = os.getcwd()
    os.chdir(PACKAGE)
    try:
        yield
    finally:
        os.chdir(before)


@contextmanager
def _program_in_wheel(settings: Settings) -> Iterator[Settings]:
    """Yields the settings for maturin."""
    try:
        # The program needs Unix.
        if sys.platform != "win32":
            program = (settings or {}).get("program")
            if not program:
                program = _build_program(settings)
                arguments = [*SHARED_FEATURES, *maturin.get_maturin_pep517_args(settings)]
                settings = {**(settings or {}), "maturin.build-args": arguments}
            if not os.path.isfile(program):
                sys.exit(f"there is no program {program!r}; give the whole path of a built `leasehold`")
            (WHEEL_DATA / "scripts").mkdir(parents=True, exist_ok=True)
            shutil.copy(program, WHEEL_DATA / "scripts/leasehold")
        yield settings
    finally:
        shutil.rmtree(WHEEL_DATA, ignore_errors=True)


def _build_program(settings: Settings) -> str:
    """Builds with the profile and the target of the module. Returns the path."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--profile", default="release")
    parser.add_argument("--target")
    chosen, _ = parser.parse_known_args(maturin.get_maturin_pep517_args(settings))
    command = ["cargo", "build", "--locked", "--package", "leasehold-python", "--package", "leasehold-cli"]
    command += ["--bin", "leasehold", *SHARED_FEATURES, "--message-format", "json-render-diagnostics"]
    command += ["--profile", chosen.profile, *(["--target", chosen.target] if chosen.target else [])]
    # maturin strips only the module.
    command += ["--config", f"profile.{chosen.profile}.package.leasehold-cli.strip=true"]
    output = subprocess.check_output(command, cwd=PACKAGE)
    programs: list[str] = [path for line in output.splitlines() if (path := json.loads(line).get("executable"))]
    return programs[-1]
