"""Rewrites the links of a document for a place outside of the repository, such as the page of a package on PyPI.

If `Cargo.toml` names the `repository` on GitHub, a relative link leads to its file at the tag of this version. Without
an address, the link becomes its text and the path of the file in the sources.

    python bindings/python/portable_links.py README.md
"""

from __future__ import annotations

import posixpath
import re
import sys
from pathlib import Path

_REPOSITORY = Path(__file__).resolve().parents[2]
_DEFINITION = re.compile(r"^\[([^]]+)\]: (\S+)\n", re.M)
# Code comes first, so that nothing in it counts as a link.
_CODE_OR_LINK = re.compile(
    r"^```.*?^```|`[^`]*`|(?P<image>!?)\[(?P<text>[^][]+)\](?:\((?P<target>[^)\s]+)\)|\[(?P<label>[^][]+)\])",
    re.M | re.S,
)


def with_portable_links(document: str, folder: str, manifest: str | None = None) -> str:
    """`folder` is that of the document in the repository, and `manifest` the text of the library's `Cargo.toml`."""
    if manifest is None:
        manifest = (_REPOSITORY / "Cargo.toml").read_text(encoding="utf-8")
    address, version = _value(manifest, "repository"), _value(manifest, "version")
    targets = {label: target for label, target in _DEFINITION.findall(document) if _is_relative(target)}

    def rewrite(link: re.Match[str]) -> str:
        target = link["target"] or targets.get(link["label"])
        if target is None or not _is_relative(target):
            return link[0]
        file, mark, anchor = target.partition("#")
        path = posixpath.normpath(posixpath.join(folder, file))
        if address is None:
            return f"`{path}`" if link["text"].strip("`") == file else f"{link['text']} (`{path}`)"
        base = f"{address.rstrip('/').removesuffix('.git')}/{'raw' if link['image'] else 'blob'}/v{version}"
        return f"{link['image']}[{link['text']}]({base}/{path}{mark}{anchor})"

    document = _DEFINITION.sub(lambda definition: "" if definition[1] in targets else definition[0], document)
    document = _CODE_OR_LINK.sub(rewrite, document).rstrip() + "\n"
    if address is None and targets:
        document += "\nPaths such as `docs/install.md` are those of the repository, and of the source distribution.\n"
    return document


def _is_relative(target: str) -> bool:
    return ":" not in target and not target.startswith("#")


def _value(manifest: str, key: str) -> str | None:
    """Python 3.10 has no parser for TOML."""
    found = re.search(rf'^{key} = "(.+)"$', manifest, re.M)
    return None if found is None else found[1]


if __name__ == "__main__":
    source = Path(sys.argv[1]).resolve()
    folder = source.parent.relative_to(_REPOSITORY).as_posix()
    sys.stdout.buffer.write(with_portable_links(source.read_text(encoding="utf-8"), folder).encode())
