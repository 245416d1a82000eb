"""The statements of docs/fencing.md and docs/upgrades.md. The tests have no copy of them."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
UPGRADES = (DOCS / "upgrades.md").read_text()
PAGES = (DOCS / "fencing.md").read_text() + UPGRADES


def block(start):
    """The one block of code that begins with this text."""
    (found,) = [code for code in re.findall(r"```\w+\n(.*?)```", PAGES, re.DOTALL) if code.startswith(start)]
    return found


def statements(start):
    code = re.sub(r"(?m)^--.*", "", block(start))
    return [statement.strip() for statement in code.split(";") if statement.strip()]


def span(start):
    """The one piece of code in the text that begins like this."""
    (found,) = re.findall(f"`({start}[^`]*)`", PAGES)
    return found
