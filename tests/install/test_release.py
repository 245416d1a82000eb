"""The files that `.ci/release` has built are complete, and run the first examples of the READMEs."""

import re
import zipfile
from pathlib import Path

from user import README, TARGET, User, block

DIST = TARGET / "dist"
LICENCES = {"LICENSE-APACHE", "LICENSE-MIT", "LICENSE-THIRD-PARTY"}


def released(pattern: str) -> Path:
    files = list(DIST.glob(pattern))
    assert len(files) == 1, f"{DIST} must have one {pattern}; run .ci/release"
    return files[0]


def test_every_file_has_its_checksum(tmp_path: Path) -> None:
    checked = User(tmp_path, has_rust=False).run(f"cd '{DIST}'; LC_ALL=C sha256sum --check SHA256SUMS").splitlines()
    assert sorted(checked) == sorted(f"{file.name}: OK" for file in DIST.iterdir() if file.name != "SHA256SUMS")
    assert len(checked) == 4


def test_archive_works_without_rust(tmp_path: Path) -> None:
    user = User(tmp_path, has_rust=False)
    user.run(f"tar -xf '{released('*.tar.gz')}' --strip-components 1 -C prefix")
    user.run_shell_example()

    share = user.prefix / "share"
    assert LICENCES <= {file.name for file in (share / "doc/leasehold").iterdir()}
    # The page of the program refers to that of each command.
    overview = (share / "man/man1/leasehold.1").read_text().replace("\\", "")
    pages = set(re.findall(r"^(leasehold-[a-z-]+)\(1\)", overview, re.M))
    assert "leasehold-run" in pages
    for page in pages - {"leasehold-help"}:
        assert f".TH {page} 1" in (share / f"man/man1/{page}.1").read_text()
    assert "leasehold" in user.run("source prefix/share/bash-completion/completions/leasehold; complete -p leasehold")
    assert "#compdef leasehold" in (share / "zsh/site-functions/_leasehold").read_text()
    assert "complete -c leasehold" in (share / "fish/vendor_completions.d/leasehold.fish").read_text()


def test_wheel_works_without_rust(tmp_path: Path) -> None:
    wheel = released("*-abi3-manylinux*.whl")
    user = User(tmp_path, has_rust=False)
    user.create_python_environment()
    user.run(f"pip install --no-index '{wheel}'")
    user.run_python_example()

    with zipfile.ZipFile(wheel) as files:
        names = [name for name in files.namelist() if "/licenses/LICENSE" in name]
        licences = {Path(name).name: files.read(name).decode() for name in names}
    assert set(licences) == LICENCES
    assert "Permission is hereby granted" in licences["LICENSE-MIT"]
    # One crate of the library, of the program, and of the module.
    assert all(f"\n{crate} " in licences["LICENSE-THIRD-PARTY"] for crate in ["ring", "clap", "pyo3"])


def test_crates_work_outside_of_the_checkout(tmp_path: Path) -> None:
    user = User(tmp_path, has_rust=True)
    for folder, crate in [("library", "leasehold-[0-9]*.crate"), ("cli", "leasehold-cli-*.crate")]:
        user.run(f"mkdir {folder}; tar -xf '{released(crate)}' --strip-components 1 -C {folder}")
    user.variables["SOURCE"] = str(tmp_path / "library")
    # The crate of the program asks the registry for the library.
    user.run("""cargo install --path cli --config "patch.crates-io.leasehold.path='$SOURCE'" """)
    user.run_rust_example(block(README, "text", "cargo add").splitlines()[0])
