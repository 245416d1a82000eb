"""The files that `.ci/release` has built are complete, and run the first examples of the READMEs."""

import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

import tomllib
from user import README, ROOT, TARGET, User, block

DIST = TARGET / "dist"
LICENCES = {"LICENSE-APACHE", "LICENSE-MIT", "LICENSE-THIRD-PARTY"}
ARCHIVE, WHEEL, SOURCE_DISTRIBUTION = "*-linux-gnu.tar.gz", "*-abi3-*manylinux_2_17_*.whl", "*[0-9].tar.gz"


def released(pattern: str) -> Path:
    files = list(DIST.glob(pattern))
    assert len(files) == 1, f"{DIST} must have one {pattern}; run .ci/release"
    return files[0]


def test_every_file_has_its_checksum(tmp_path: Path) -> None:
    checked = User(tmp_path, has_rust=False).run(f"cd '{DIST}'; LC_ALL=C sha256sum --check SHA256SUMS").splitlines()
    assert sorted(checked) == sorted(f"{file.name}: OK" for file in DIST.iterdir() if file.name != "SHA256SUMS")
    assert len(checked) == 5


def test_archive_works_without_rust(tmp_path: Path) -> None:
    user = User(tmp_path, has_rust=False)
    user.run(f"tar -xf '{released(ARCHIVE)}' --strip-components 1 -C prefix")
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
    wheel = released(WHEEL)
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


def test_program_and_module_need_nothing_of_the_machine_that_has_built_them(tmp_path: Path) -> None:
    with zipfile.ZipFile(released(WHEEL)) as wheel:
        files = [wheel.extract(name, tmp_path) for name in wheel.namelist() if name.endswith((".so", "/leasehold"))]
    assert len(files) == 2
    for file in files:
        needs = subprocess.check_output(["readelf", "--dynamic", "--version-info", file], text=True)
        assert max(int(minor) for minor in re.findall(r"GLIBC_2\.(\d+)", needs)) <= 17
        assert "RPATH" not in needs and "RUNPATH" not in needs


def test_source_distribution_works_outside_of_the_checkout(tmp_path: Path) -> None:
    user = User(tmp_path, has_rust=True)
    user.create_python_environment()
    user.run(f"pip install --no-cache-dir '{released(SOURCE_DISTRIBUTION)}'")
    user.run_python_example()


def packed(pattern: str, path: str) -> str:
    """The text of a file in the one folder of a tar archive."""
    with tarfile.open(released(pattern)) as archive:
        file = archive.extractfile(f"{archive.getnames()[0].split('/')[0]}/{path}")
        assert file is not None
        return file.read().decode()


def relative_links(text: str) -> list[str]:
    prose = re.sub(r"(?ms)^```.*?^```", "", text)
    targets = re.findall(r"\]\(([^)]+)\)", prose) + re.findall(r"(?m)^\[[^]]+\]: (\S+)", prose)
    return [target for target in targets if "://" not in target and not target.startswith("#")]


def test_no_readme_has_a_link_that_needs_the_checkout() -> None:
    with zipfile.ZipFile(released(WHEEL)) as wheel:
        (metadata,) = (wheel.read(name).decode() for name in wheel.namelist() if name.endswith("/METADATA"))
    for text, page in [
        (metadata, "docs/fencing.md"),
        (packed(SOURCE_DISTRIBUTION, "PKG-INFO"), "docs/fencing.md"),
        (packed(ARCHIVE, "share/doc/leasehold/README.md"), "docs/install.md"),
        (packed("leasehold-cli-*.crate", "README.md"), "docs/run.md"),
    ]:
        assert relative_links(text) == [] and page in text
    # crates.io resolves these from the folder of the package in the repository.
    links = relative_links(packed("leasehold-[0-9]*.crate", "README.md"))
    assert links and all((ROOT / link.partition("#")[0]).exists() for link in links)


def test_crates_work_outside_of_the_checkout(tmp_path: Path) -> None:
    user = User(tmp_path, has_rust=True)
    for folder, crate in [("library", "leasehold-[0-9]*.crate"), ("cli", "leasehold-cli-*.crate")]:
        user.run(f"mkdir {folder}; tar -xf '{released(crate)}' --strip-components 1 -C {folder}")
    user.variables["SOURCE"] = str(tmp_path / "library")
    published, workspace = (tomllib.loads((folder / "Cargo.toml").read_text()) for folder in [tmp_path / "cli", ROOT])
    assert published["profile"] == {"release": workspace["profile"]["release"]}
    # The crate of the program asks the registry for the library.
    user.run("""cargo install --path cli --config "patch.crates-io.leasehold.path='$SOURCE'" """)
    user.run_rust_example(block(README, "text", "cargo add").splitlines()[0])
