"""Prints the licences of the crates that are compiled into the program and the Python module.

Usage: third_party_licences.py TARGET
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LICENCE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice|unlicense", re.I)


def cargo(arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments.split(), "--locked"], cwd=ROOT, text=True)


def main(target: str) -> None:
    # `cargo metadata` describes the crates, but also has those of tests and of features that are off.
    packages = {
        f"{package['name']} v{package['version']}": package
        for package in json.loads(cargo("metadata --format-version 1"))["packages"]
    }
    roots = "--package leasehold-python --package leasehold-cli --features program"
    tree = cargo(f"tree {roots} --target {target} --edges normal,no-proc-macro --prefix none")
    crates_by_text: defaultdict[str, list[str]] = defaultdict(list)
    print("leasehold contains the Rust standard library (MIT OR Apache-2.0), and these crates:\n")
    for crate in sorted({" ".join(line.split()[:2]) for line in tree.splitlines() if line}):
        package = packages[crate]
        if package["source"] is None:
            continue
        print(f"{crate}: {package['license']}; {package['repository'] or ', '.join(package['authors'])}")
        for file in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            if LICENCE_FILE.match(file.name) and file.is_file() and file.suffix != ".rs":
                crates_by_text[file.read_text(encoding="utf-8", errors="replace").strip()].append(crate)
    for text, crates in crates_by_text.items():
        print(f"\n{'=' * 80}\n{', '.join(crates)}\n{'=' * 80}\n\n{text}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
