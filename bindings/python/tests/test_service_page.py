"""The program of docs/service.md runs as it is written: on a laptop, in a test, and in a cluster."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from conftest import PATIENCE, free_addresses, wait_until

PAGE = (Path(__file__).parents[3] / "docs/service.md").read_text()


def block(text):
    (found,) = (code for code in re.findall(r"^```\w+\n(.*?)^```", PAGE, re.M | re.S) if text in code)
    return found


@pytest.fixture
def folder(tmp_path, monkeypatch):
    (tmp_path / "app.py").write_text(block("leasehold.from_env()"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    return tmp_path


def start(stack, script, output):
    def end():
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()

    with output.open("a") as file:
        shell = subprocess.Popen(["bash", "-ec", script], stdout=file, start_new_session=True)
    stack.callback(end)
    return shell


def tokens(output):
    return [int(token) for token in re.findall(r"token (\d+)$", output.read_text(), re.M)]


def slots(*outputs):
    return [slot for output in outputs for slot in re.findall(r"reporting for (.*)", output.read_text())]


def test_page_is_short():
    assert len(PAGE.split()) <= 1200


def test_second_copy_on_a_laptop_takes_over(folder):
    script = block("LEASEHOLD_LOCAL=true").replace("python", "exec python")
    first, second = folder / "first", folder / "second"
    with ExitStack() as stack:
        holder = start(stack, script, first)
        wait_until(lambda: tokens(first))
        start(stack, script, second)
        wait_until(lambda: len(slots(first, second)) >= 3)
        assert tokens(second) == []

        holder.terminate()
        assert holder.wait(PATIENCE) == 0
        assert wait_until(lambda: tokens(second))[0] > max(tokens(first))
    assert len(set(slots(first, second))) == len(slots(first, second))


def test_its_test_passes_although_the_laptop_is_set_up(folder, monkeypatch):
    monkeypatch.setenv("LEASEHOLD_LOCAL", "true")
    (folder / "test_app.py").write_text(block("def test_"))
    result = subprocess.run([sys.executable, "-m", "pytest", "-q"], capture_output=True, text=True, timeout=PATIENCE)
    assert "1 passed" in result.stdout, result


def test_replicas_in_a_cluster_with_a_secret_share_the_work(folder):
    addresses, output = free_addresses(3), folder / "output"
    script = re.sub(r"127\.0\.0\.1:\d+", lambda _: addresses.pop(), block("leasehold status --wait"))
    os.mkfifo(folder / "end")
    with ExitStack() as stack:
        end = "read -r < end; jobs=$(jobs -p); kill $jobs; for job in $jobs; do wait $job; done"
        shell = start(stack, script + end, output)
        wait_until(lambda: len(slots(output)) >= 3 and "3 of 3 voters" in output.read_text())
        assert len(set(tokens(output))) == 1

        (folder / "end").write_text("\n")
        assert shell.wait(PATIENCE) == 0
    assert slots(output) == sorted(set(slots(output))) and tokens(output) == sorted(tokens(output))
