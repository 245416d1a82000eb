"""The example `fenced_table` of both languages, as a whole program on a real S3 server."""

import os
import re
import subprocess
import sys
import uuid
from contextlib import closing, suppress

import pytest
from leasehold import FencedObject, StaleToken
from object_users import DRIVER, ROOT, prepare
from scripted_s3 import Answer, ScriptedS3

MANIFEST = "table/manifest"
PROGRAMS = {
    "rust": [DRIVER.with_name("fenced_table")],
    "python": [sys.executable, ROOT / "bindings/python/examples/fenced_table.py"],
}


class Table:
    """The example reaches it through the proxy, and the test directly."""

    def __init__(self, proxy):
        self.proxy = proxy
        self.s3 = prepare(f"http://{proxy.upstream}")
        self.bucket = uuid.uuid4().hex
        self.s3.create_bucket(Bucket=self.bucket)

    def open(self, token):
        return FencedObject.open(self.s3, self.bucket, MANIFEST, token)

    def run(self, language, command, exit_code=0):
        variables = {**os.environ, "AWS_ENDPOINT_URL": self.proxy.url}
        arguments = [*PROGRAMS[language], command, self.bucket]
        result = subprocess.run(arguments, env=variables, capture_output=True, text=True)
        assert result.returncode == exit_code, result.stderr
        return result


@pytest.fixture
def table():
    with closing(ScriptedS3(os.environ["LEASEHOLD_SEAWEEDFS"])) as proxy:
        yield Table(proxy)


def test_examples_continue_the_same_table(table):
    for language, rows in [("rust", 12), ("python", 24)]:
        output = table.run(language, "demo").stdout
        assert len(re.findall(r"(?m)^refused: token \d+ is stale", output)) == 2
        assert len(re.findall(r"(?m)^\d+ \d$", output)) == rows
        assert "too late" not in output


@pytest.mark.parametrize("language", PROGRAMS)
def test_old_write_after_the_first_read_is_kept_or_refused(table, language):
    old = table.open(1)

    def old_write_after(row):
        def step(request):
            answer = request.forward()
            table.s3.put_object(Bucket=table.bucket, Key=row, Body=f"{row}\n")
            with suppress(StaleToken):
                old.write((old.content or b"") + f"{row}\n".encode())
            return answer

        return step

    # The example reads the manifest, fails to store its token, reads again, stores it, and writes its first part.
    forward = table.proxy.default
    table.proxy.steps += [old_write_after("old-read"), forward, forward, forward, old_write_after("old-part")]
    output = table.run(language, "demo").stdout
    assert re.findall(r"old-\w+", output) == old.content.decode().split() == ["old-read"]


@pytest.mark.parametrize("language", PROGRAMS)
def test_applied_write_is_not_reported_as_refused(table, language):
    # Neither SDK repeats a request after this answer.
    failure = Answer(403, b"<Error><Code>AccessDenied</Code></Error>")

    def apply_and_take_over(request):
        request.forward()
        table.open(2**64 - 1)
        return failure

    # The opening takes two requests, and the part takes one.
    table.proxy.steps += [table.proxy.default] * 3 + [apply_and_take_over, lambda _: failure]
    errors = table.run(language, "demo", exit_code=1).stderr
    assert "it is unknown whether" in errors and "is stale" not in errors
    assert re.fullmatch(r"\d+ 0\n", table.run(language, "print").stdout)
