"""Processes whose output goes to files, and threads that end with a test."""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TypeVar

from network import Namespace

T = TypeVar("T")

TIMEOUT_SECONDS = 120
# Commands for `leasehold run`. The second one ends when its input is closed.
PRINT_TOKEN = ["--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]
HOLD = ["--", "sh", "-c", "echo $LEASEHOLD_TOKEN; exec cat"]
# The settings of every process. The directory keeps the default secret out of the developer's home.
SHARED_VARIABLES = {"LEASEHOLD_LOCAL_DIR": str(Path(__file__).resolve().parents[2] / "target/tmp/user")}
os.environ.update(SHARED_VARIABLES)


def clean_environment() -> dict[str, str]:
    """No process gets the settings of the developer's own clusters."""
    return {name: value for name, value in os.environ.items() if not name.startswith("LEASEHOLD_")} | SHARED_VARIABLES


def wait_for(what: str, find: Callable[[], T | None], seconds: float = TIMEOUT_SECONDS) -> T:
    """Returns the first result that is true."""
    deadline = time.monotonic() + seconds
    while not (found := find()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
    return found


def repeat(stack: ExitStack, step: Callable[[], object], threads: int = 1) -> None:
    """Calls the function again and again, until the end of the `ExitStack`. That raises its error, if there is one."""
    is_stopped = threading.Event()

    def loop() -> None:
        while not is_stopped.is_set():
            step()

    pool = stack.enter_context(ThreadPoolExecutor(threads))
    for _ in range(threads):
        stack.callback(pool.submit(loop).result)
    stack.callback(is_stopped.set)


class Process:
    """A process whose output goes to files. The end of the `ExitStack` kills it."""

    def __init__(
        self,
        stack: ExitStack,
        files: Path,
        *command: str | Path,
        host: Namespace | None = None,
        variables: Mapping[str, str] | None = None,
        pipe: int | None = None,
    ) -> None:
        """With a pipe, standard error goes there."""
        self.stdout, self.stderr = files.with_suffix(".out"), files.with_suffix(".log")
        environment = {**clean_environment(), **(variables or {})}
        with self.stdout.open("w") as stdout, self.stderr.open("a") as stderr:
            streams = {"stdin": subprocess.PIPE, "stdout": stdout, "stderr": pipe or stderr}
            start = partial(subprocess.Popen, command, env=environment, **streams)
            process = host.call(start) if host else start()
        self.process = stack.enter_context(process)
        stack.callback(process.kill)

    def assert_running(self) -> None:
        code = self.process.poll()
        assert code is None, f"{self.stdout.stem} has ended with {code}: {self.stderr.read_text()[-500:]}"

    def wait_for_output(self, text: str, seconds: float = TIMEOUT_SECONDS) -> str:
        def is_printed() -> bool:
            self.assert_running()
            return text in self.stdout.read_text()

        wait_for(f"{text!r} from {self.stdout.stem}", is_printed, seconds)
        return self.stdout.read_text()

    def wait_for_log(self, *texts: str) -> None:
        """Waits for one line with all of the texts."""

        def has_line() -> bool:
            self.assert_running()
            return any(all(text in line for text in texts) for line in self.stderr.read_text().splitlines())

        wait_for(f"{texts} in {self.stderr}", has_line)

    def ready(self) -> dict[str, str]:
        """Waits for an agent's first line, and returns its fields."""
        line = self.wait_for_output("\n").splitlines()[0]
        word, *fields = line.split()
        assert word == "ready", line
        return dict(field.split("=", 1) for field in fields)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(TIMEOUT_SECONDS) == 0, f"{self.stdout.stem} did not end with 0"
