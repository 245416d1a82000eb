"""The refusals of valid requests that the OpenAPI document describes in words, because no schema can express them."""

from __future__ import annotations

import re

import schemathesis
from schemathesis import Case, HookContext, Response
from schemathesis.core.failures import Failure
from schemathesis.openapi.checks import RejectedPositiveData

DESCRIBED_IN_WORDS = {
    400: [
        r"the lease id must be random",
        r"use either `name` or `prefix`",
    ],
    # The state of the cluster decides these.
    410: [r""],
    422: [r"log index", r"lease id"],
}


@schemathesis.hook
def filter_failure(context: HookContext, failure: Failure, case: Case, response: Response) -> bool:
    if not isinstance(failure, RejectedPositiveData):
        return True
    detail = response.json()["detail"]
    # A schema counts characters, and the server counts bytes.
    if re.search(r"has \d+ bytes", detail):
        return str([case.query, case.body]).isascii()
    return not any(re.search(rule, detail) for rule in DESCRIBED_IN_WORDS.get(response.status_code, []))
