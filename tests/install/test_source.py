"""The install commands of the documents work as they are written, on the last commit."""

import re
from pathlib import Path

import pytest
from user import README, ROOT, TUTORIAL, User, block

# The README's program has a scheduled job.
FEATURES = "--features cron"


def documented(heading: str) -> list[str]:
    """The commands for the library, the program and the Python package."""
    section = (ROOT / "docs/install.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"\| `(.*)` \|$", section, re.M)


def test_readme_and_tutorial_have_the_commands_for_a_clone() -> None:
    library, program, _ = documented("From a clone")
    assert f"{library} {FEATURES}" in block(README, "text", "cargo add").splitlines()
    assert f"`{program}`" in TUTORIAL.read_text()


@pytest.mark.parametrize("heading", ["From a clone", "From a git URL"])
def test_library_program_and_package_are_installed(heading: str, tmp_path: Path) -> None:
    library, program, package = documented(heading)
    user = User(tmp_path, has_rust=True)
    user.variables |= {"SOURCE": str(tmp_path / "clone"), "URL": (tmp_path / "clone").as_uri()}
    user.run(f"git clone --quiet '{ROOT}' clone")

    user.run(program)
    user.run_shell_example()
    user.run_rust_example(f"{library} {FEATURES}")

    (user.prefix / "bin/leasehold").unlink()
    user.create_python_environment()
    user.run(package)
    user.run_python_example()
