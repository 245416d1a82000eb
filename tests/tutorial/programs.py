"""The programs of the documents. The tests have no copy of them.

As a script, this compiles the Rust programs into a folder, against the libraries that `cargo test` has built.
"""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
TUTORIAL = HERE.parents[1] / "docs/service.md"
PYTHON_PAGE = HERE.parents[1] / "bindings/python/README.md"
HTTP_PORT = 8000

# What the Python page's table says about uvicorn.
LIFESPAN = """
from asgiref.wsgi import WsgiToAsgi

async def asgi_app(scope, receive, send):
    global client
    if scope["type"] != "lifespan":
        return await WsgiToAsgi(app)(scope, receive, send)

    await receive()
    client = await leasehold.aper_host()
    client.singleton("scheduler", schedule)
    await send({"type": "lifespan.startup.complete"})

    await receive()
    await client.aclose()
    await send({"type": "lifespan.shutdown.complete"})
"""


@dataclass(frozen=True)
class Program:
    command: list[str]
    files: dict[str, str] = field(default_factory=dict)
    loop: str = "relay"
    """The name of the lease under which it prints its token again and again."""
    first_line_seconds: float = 0
    """How long that work waits before it prints."""
    has_data_directory: bool = False

    def with_step(self, function: str, step: str) -> "Program":
        """Wraps a function of a Python program in one of work.py."""
        [(name, text)] = self.files.items()
        text = "import work\n" + replace_once(text, rf'(?<=", ){function}\b', f"work.{step}({function})")
        return replace(self, files={name: text, "work.py": (HERE / "work.py").read_text()})


def block(page: Path, language: str, text: str) -> str:
    """The one block of code in this language that has the text."""
    blocks = re.findall(rf"^```{language}\b.*?\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    [found] = [code for code in blocks if text in code]
    return found


def replace_once(text: str, pattern: str, new: str) -> str:
    changed, count = re.subn(pattern, new, text)
    assert count == 1, f"{pattern!r} occurs {count} times in:\n{text}"
    return changed


def python() -> Program:
    files = {"app.py": block(TUTORIAL, "python", "cluster.wait()")}
    return Program([sys.executable, "app.py"], files, first_line_seconds=0.5)


def rust(name: str = "app") -> Program:
    return Program([f"{os.environ['RUST_PROGRAMS']}/{name}"])


def gunicorn() -> Program:
    commands = block(PYTHON_PAGE, "text", "service:app")
    return Program(
        [sys.executable, "-m", *shlex.split(commands.splitlines()[-1], comments=True)],
        {"service.py": block(PYTHON_PAGE, "python", "def app(environ")},
        loop="scheduler",
        first_line_seconds=1,
        has_data_directory="LEASEHOLD_DATA_DIR" in commands,
    )


def uvicorn() -> Program:
    service = gunicorn()
    text = replace_once(service.files["service.py"], r"client = leasehold\.per_host\(\).*\nclient\.singleton.*\n", "")
    # By default, uvicorn kills a worker that a busy machine delays for 5 s.
    flags = ["--workers=2", "--timeout-worker-healthcheck=120", f"--port={HTTP_PORT}", "--lifespan=on"]
    command = [sys.executable, "-m", "uvicorn", *flags, "service:asgi_app"]
    return replace(service, command=command, files={"service.py": text + LIFESPAN})


def compile_rust(folder: Path, libraries: list[str]) -> None:
    app = block(TUTORIAL, "rust", "fn main")
    blocking = replace_once(app, r"singleton\(relay\)", "singleton(relay_before_blocking_step)")
    for name, text in {"app": app, "blocking": blocking + (HERE / "blocking_step.rs").read_text()}.items():
        (folder / f"{name}.rs").write_text(text)
        subprocess.run(["rustc", "--edition=2024", f"{name}.rs", *libraries], cwd=folder, check=True)


if __name__ == "__main__":
    from built_libraries import compiler_arguments

    # Any test needs all of the libraries, and this one is the smallest.
    compile_rust(Path(sys.argv[1]), compiler_arguments("cargo test --locked --no-run --test tidy"))
