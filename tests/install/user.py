"""A user who has only the documents, an empty folder and a shell."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = (ROOT / os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
README = ROOT / "README.md"
INSTALL = ROOT / "docs/install.md"
TUTORIAL = ROOT / "docs/service.md"
PYTHON_README = ROOT / "bindings/python/README.md"
EXAMPLE_SECONDS = 120
BUILD_SECONDS = 1200


def block(document: Path, language: str, text: str) -> str:
    """The first fenced block of this language that contains the text."""
    blocks: list[str] = re.findall(rf"^```{language}\b.*?\n(.*?)^```", document.read_text(), re.M | re.S)
    return next(block for block in blocks if text in block)


def with_free_ports(script: str) -> str:
    with ExitStack() as listeners:
        ports = {
            old: listeners.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for old in set(re.findall(r"127\.0\.0\.1:\d+", script))
        }
    return re.sub(r"127\.0\.0\.1:\d+", lambda old: f"127.0.0.1:{ports[old[0]]}", script)


def tokens(output: str) -> list[int]:
    return [int(token) for token in re.findall(r"token (\d+)$", output, re.M)]


class User:
    """Has nothing of leasehold. Programs that the user installs into `prefix` are found."""

    def __init__(self, folder: Path, *, has_rust: bool) -> None:
        self.folder, self.prefix = folder, folder / "prefix"
        (self.prefix / "bin").mkdir(parents=True)
        if has_rust:
            self.variables = {name: value for name, value in os.environ.items() if not name.startswith("LEASEHOLD_")}
            self.variables |= {
                "PATH": f"{self.prefix}/bin:{os.environ['PATH']}",
                "CARGO_INSTALL_ROOT": str(self.prefix),
                # All builds share their dependencies, and hardly any is optimised.
                "CARGO_TARGET_DIR": str(TARGET / "install"),
                "CARGO_INCREMENTAL": "0",
                "CARGO_PROFILE_DEV_DEBUG": "none",
                "CARGO_PROFILE_RELEASE_OPT_LEVEL": "0",
            }
        else:
            self.variables = {"PATH": f"{self.prefix}/bin:/usr/bin:/bin", "HOME": str(folder)}
            assert not self.run("command -v cargo rustc || true"), "this test needs a system without Rust in /usr/bin"

    def run(self, script: str, seconds: int = BUILD_SECONDS) -> str:
        """Returns the standard output of a script that must succeed. Ends what it leaves running."""
        output = self.folder / "output"
        with output.open("w") as file:
            command = ["bash", "-ec", script]
            shell = subprocess.Popen(command, cwd=self.folder, env=self.variables, stdout=file, start_new_session=True)
        try:
            assert shell.wait(seconds) == 0, f"{script}\n{output.read_text()}"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
        return output.read_text()

    def create_python_environment(self) -> None:
        self.run(f"'{sys.executable}' -m venv prefix")

    def run_shell_example(self) -> None:
        script = block(INSTALL, "sh", "leasehold agent") + block(INSTALL, "sh", "kill -9")
        output = self.run(with_free_ports(script), EXAMPLE_SECONDS)
        assert len(tokens(output)) == 1, output

    def run_python_example(self) -> None:
        (self.folder / "replica.py").write_text(block(PYTHON_README, "python", ""))
        output = self.run(with_free_ports(block(PYTHON_README, "sh", "replica.py")), EXAMPLE_SECONDS)
        assert len(set(tokens(output))) == 3 and tokens(output) == sorted(tokens(output)), output

    def run_rust_example(self, add_leasehold: str) -> None:
        """In a new project, which has no lock file."""
        _, add_others = block(README, "text", "cargo add").split("\n", 1)
        self.run(f"cargo new replica\ncd replica\n{add_leasehold}\n{add_others}")
        (self.folder / "replica/src/main.rs").write_text(block(README, "rust", "fn main"))
        self.run("cd replica\ncargo build")

        # The secret only works if the documented command has added TLS.
        secret = "LEASEHOLD_SECRET=$(leasehold secret)\nexport LEASEHOLD_SECRET"
        script = f"cd replica\n{secret}\n{block(README, 'text', 'cargo run &')}"
        output = self.run(with_free_ports(script), EXAMPLE_SECONDS)
        assert "reporting for" in output and tokens(output) and tokens(output) == sorted(tokens(output)), output
