"""Two users of the system share a `Fence`."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="*** SKIPPED: only root can act as other users")

ROOT = 0
SERVICE = 61001
COLLEAGUE = 61002
TEAM = 61000
PROGRAM = f"""
import os, sys, leasehold
user, token = map(int, sys.argv[1:])
os.setgroups([{TEAM}])
os.setresgid(user, user, user)
os.setresuid(user, user, user)
try:
    leasehold.Fence("fence").admit_then(token, lambda: print("admitted"))
except leasehold.Error as error:
    print(type(error).__name__, error)
"""


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def admit(folder, user, token, umask=0o022):
    command = [sys.executable, "-c", PROGRAM, str(user), str(token)]
    return subprocess.check_output(command, cwd=folder, umask=umask, text=True).strip()


@pytest.mark.parametrize("umask", [0o022, 0o077])
@pytest.mark.parametrize(("first", "mode"), [(ROOT, 0o700), (COLLEAGUE, 0o770), (COLLEAGUE, 0o2770)])
def test_users_take_turns(folder, first, mode, umask):
    os.chown(folder, SERVICE, TEAM)
    folder.chmod(mode)
    assert admit(folder, first, 5, umask) == "admitted"
    # As if the first user's process had died while it stored a token.
    (folder / "fence.new").touch()
    (folder / "fence.new").chmod(0o644)

    assert admit(folder, SERVICE, 4, umask).startswith("StaleToken")
    assert admit(folder, SERVICE, 6, umask) == "admitted"
    assert admit(folder, first, 7, umask) == "admitted"
    assert {file.name: file.stat().st_mode & 0o777 for file in folder.iterdir()} == {
        "fence": 0o644,
        "fence.lock": 0o644,
    }


def test_files_in_a_private_folder_follow_the_umask(folder):
    assert admit(folder, ROOT, 5, 0o077) == "admitted"
    assert [file.stat().st_mode & 0o777 for file in folder.iterdir()] == [0o600, 0o600]


def test_sticky_bit_is_named_and_the_owner_goes_on(folder):
    folder.chmod(0o1777)
    assert admit(folder, SERVICE, 5) == "admitted"
    refusal = admit(folder, COLLEAGUE, 6)
    assert refusal.startswith("Rejected") and "sticky bit" in refusal
    assert admit(folder, SERVICE, 7) == "admitted"
