"""The README as the description of the package, outside of the repository."""

from __future__ import annotations

import base64
import hashlib
import importlib.metadata
import runpy
from pathlib import Path

with_portable_links = runpy.run_path(str(Path(__file__).parents[1] / "portable_links.py"))["with_portable_links"]

DOCUMENT = """[A page][page], [`a.py`](a.py), ![a picture](../b.svg), [here](#top), [a site][site], `x[0](y)`.

```python
calls[0](name)
```

[page]: ../../docs/page.md#part
[site]: https://example.org
"""
UNCHANGED = DOCUMENT[DOCUMENT.index("[here]") :].replace("[page]: ../../docs/page.md#part\n", "")


def test_links_lead_to_the_tag_in_the_repository() -> None:
    manifest = 'version = "1.2.3"\nrepository = "https://example.org/a/b.git"\n'
    assert with_portable_links(DOCUMENT, "bindings/python", manifest) == (
        "[A page](https://example.org/a/b/blob/v1.2.3/docs/page.md#part), "
        "[`a.py`](https://example.org/a/b/blob/v1.2.3/bindings/python/a.py), "
        f"![a picture](https://example.org/a/b/raw/v1.2.3/bindings/b.svg), {UNCHANGED}"
    )


def test_links_become_paths_without_a_repository() -> None:
    assert with_portable_links(DOCUMENT, "bindings/python", 'version = "1.2.3"\n').startswith(
        f"A page (`docs/page.md`), `bindings/python/a.py`, a picture (`bindings/b.svg`), {UNCHANGED}"
    )


def test_installed_description_has_portable_links_and_its_checksum() -> None:
    (file,) = (file for file in importlib.metadata.files("leasehold") if file.name == "METADATA")
    assert "docs/fencing.md" in file.read_text() and "../../docs" not in file.read_text()
    digest = hashlib.sha256(file.read_binary()).digest()
    assert file.hash.value == base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
