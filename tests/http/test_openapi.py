"""schemathesis sends valid and invalid requests, and compares the answers with the OpenAPI document."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from conftest import tool
from http_agent import HttpAgent


def test_server_agrees_with_its_document(agent: HttpAgent, tmp_path: Path) -> None:
    subprocess.run(
        [
            tool("schemathesis"), "run", f"{agent.url}/v1/openapi.json", "--url", agent.url,
            "--header", f"Authorization: Bearer {agent.token}", "--checks", "all", "--continue-on-failure",
            "--max-examples", os.environ.get("LEASEHOLD_EXAMPLES", "100"), "--suppress-health-check", "all",
            # Its answer never ends.
            "--exclude-path", "/v1/watch",
        ],
        env={**os.environ, "SCHEMATHESIS_HOOKS": str(Path(__file__).with_name("schemathesis_hooks.py"))},
        cwd=tmp_path,
        check=True,
    )  # fmt: skip
