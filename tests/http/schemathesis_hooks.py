"""The refusals of valid requests that the OpenAPI document describes in words, because no schema can express them."""

from __future__ import annotations

import re

import schemathesis
from schemathesis import Case, HookContext, Response
from schemathesis.core.failures import AcceptedNegativeData, Failure
from schemathesis.openapi.checks import RejectedPositiveData

WAIT_MS_MAX = 100
INT64_MAX = 2**63 - 1
DESCRIBED_IN_WORDS = {
    400: [
        r"`lease_id` must be random",
        r"`unused_lease_id` must be",
        r"use either `name` or `prefix`",
        r"`token` must be a fencing token",
        r"^a (schedule|permit|lock delay) is not possible",
        r"is no (cron expression|time zone)",
        r"restricts both the day and the weekday|the weekday of the schedule",
        r"the (cron expression|time zone) has \d+ bytes",
        r"looks like a pattern",
    ],
    # The state of the cluster decides these.
    410: [r""],
    422: [r"log index", r"lease id"],
    423: [r"in the queue"],
}


def is_beyond_int64(fields: object) -> bool:
    values = fields.values() if isinstance(fields, dict) else []
    return any(re.fullmatch(r"\d+", str(value)) and int(value) > INT64_MAX for value in values)


@schemathesis.hook
def filter_failure(context: HookContext, failure: Failure, case: Case, response: Response) -> bool:
    # The format `int64` is for generators. The server takes a larger limit or time as the largest one.
    if isinstance(failure, AcceptedNegativeData):
        return not any(is_beyond_int64(fields) for fields in (case.query, case.body))
    if not isinstance(failure, RejectedPositiveData):
        return True
    detail = response.json()["detail"]
    # A schema counts characters, and the server counts bytes.
    if re.search(r"has \d+ bytes", detail):
        return str([case.query, case.body]).isascii()
    if any(re.search(rule, detail) for rule in DESCRIBED_IN_WORDS.get(response.status_code, [])):
        return False
    # The root of a subtree loses the slashes at its end.
    if "empty" in detail and isinstance(case.body, dict):
        return all(root.strip("/") for root in case.body.get("subtrees") or [])
    return True


@schemathesis.hook
def before_call(context: HookContext, case: Case, kwargs: dict[str, object]) -> None:
    """An acquire of a name that another case holds answers after its wait, and schemathesis gives up earlier."""
    wait_ms = case.body.get("wait_ms") if isinstance(case.body, dict) else None
    if isinstance(wait_ms, int | float) and wait_ms > WAIT_MS_MAX and wait_ms % 1 == 0:
        case.body["wait_ms"] = WAIT_MS_MAX
