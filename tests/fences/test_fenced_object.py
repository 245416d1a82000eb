"""The fenced object of both languages, on real S3 servers. Run it under `.ci/with-stores seaweedfs`.

With FENCES_WITH_ALL_FAULTS, it also needs `minio` and `ceph`.
"""

import json
import os
import pickle
import re
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress

import boto3
import pytest
from leasehold import Error, FencedObject, Rejected, StaleToken, Unavailable, UnknownEffect, WriteConflict
from object_users import BUCKET, ROOT, PythonUser, RustUser, User, connect, prepare
from scripted_s3 import Answer, Request, ScriptedS3, Step

GOLDEN = json.loads((ROOT / "tests/golden/fenced_object/v1.json").read_text())
HAS_CEPH = "FENCES_WITH_ALL_FAULTS" in os.environ
SERVERS = ["minio", "seaweedfs", "ceph"] if HAS_CEPH else ["minio", "seaweedfs"]

one_server = pytest.mark.parametrize("server", ["seaweedfs"])
only_python = pytest.mark.parametrize("language", [PythonUser])
with_and_without_retries = pytest.mark.parametrize("retries", [0, 1])


class Site:
    """One key. `user` reaches it through the proxy. `other` reaches it directly, and has the other language."""

    def __init__(self, address: str, language: type[User], retries: int, stack: ExitStack) -> None:
        self.url = f"http://{address}"
        self.s3 = prepare(self.url)
        self.key = f"{uuid.uuid4().hex}/état"
        self.stack = stack
        self.proxy = stack.enter_context(closing(ScriptedS3(address)))
        self.user = stack.enter_context(closing(language(self.proxy.url, self.key, retries, BUCKET)))
        self.other = self.add(RustUser if language is PythonUser else PythonUser)

    def add(self, language: type[User], bucket: str = BUCKET) -> User:
        return self.stack.enter_context(closing(language(self.url, self.key, 3, bucket)))

    def put(self, body: bytes) -> None:
        self.s3.put_object(Bucket=BUCKET, Key=self.key, Body=body)

    def body(self) -> bytes:
        return self.s3.get_object(Bucket=BUCKET, Key=self.key)["Body"].read()

    def delete(self) -> None:
        self.s3.delete_object(Bucket=BUCKET, Key=self.key)

    def keys(self) -> list[str]:
        return [found["Key"] for found in self.s3.list_objects_v2(Bucket=BUCKET, Prefix=self.key).get("Contents", [])]


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=[PythonUser, RustUser])
def language(request: pytest.FixtureRequest) -> type[User]:
    return request.param


@pytest.fixture
def retries() -> int:
    return 0


@pytest.fixture
def site(server: str, language: type[User], retries: int) -> Iterator[Site]:
    with ExitStack() as stack:
        site = Site(os.environ[f"LEASEHOLD_{server.upper()}"], language, retries, stack)
        yield site
        assert not site.proxy.steps, "a fault was not injected"


def drop(_: Request) -> None:
    pass


def lose_answer(meanwhile: Callable[[], object] = lambda: None) -> Step:
    def step(request: Request) -> None:
        request.forward()
        meanwhile()

    return step


def delay(meanwhile: Callable[[], object]) -> Step:
    def step(request: Request) -> Answer:
        meanwhile()
        return request.forward()

    return step


def refuse(status: int, code: str) -> Step:
    return lambda _: Answer(status, f"<Error><Code>{code}</Code><Message>no</Message></Error>".encode())


def check_takeover(old: User, new: User) -> None:
    old.open(7)
    old.write(b"first")
    assert new.open(9) == b"first"
    with pytest.raises(StaleToken):
        old.write(b"late")
    new.write(b"second")
    assert old.open(11) == b"second"


def test_each_write_takes_one_request_and_the_other_language_reads_it(site: Site, server: str) -> None:
    assert site.other.read() is None
    assert site.user.open(7) is None
    assert site.other.read() is None
    assert len(site.proxy.requests) <= (12 if server == "ceph" else 9)
    assert site.keys() == [site.key]

    for content in (b"", b"same", b"same", site.body(), bytes(range(256)) * 300):
        site.proxy.requests.clear()
        site.user.write(content)
        assert len(site.proxy.requests) == 1
        assert site.other.read() == content


@only_python
def test_golden_objects(site: Site) -> None:
    for case in GOLDEN["valid"]:
        site.put(case["body"].encode())
        with pytest.raises(StaleToken):
            site.user.open(int(case["token"]) - 1)
        assert site.user.open(int(case["token"])) == (None if case["content"] is None else case["content"].encode())
        assert re.sub("write=[0-9a-f]{16}", "write=ID", site.body().decode()) == case["reopened"]

    for case in GOLDEN["unreadable"]:
        site.put(case["body"].encode())
        with pytest.raises(Rejected, match=case["reason"]):
            site.user.open(9, "adopt")
        assert site.body().decode() == case["body"]


@pytest.mark.parametrize(("token", "refusal"), [(7, WriteConflict), (9, StaleToken)])
def test_opening_ends_the_earlier_handle(site: Site, token: int, refusal: type[Error]) -> None:
    site.user.open(7)
    site.user.write(b"first")
    assert site.other.open(token) == b"first"
    for _ in range(2):
        with pytest.raises(refusal):
            site.user.write(b"late")
    assert site.user.read() == b"first"
    site.other.write(b"second")


@with_and_without_retries
def test_lost_answers_and_requests_are_settled(site: Site) -> None:
    site.proxy.steps += [Request.forward, lose_answer()]
    site.user.open(7)
    for number, fault in enumerate([lose_answer(), drop, refuse(409, "ConditionalRequestConflict"), Request.forward]):
        site.proxy.steps.append(fault)
        site.user.write(b"%d" % number)
        assert site.other.read() == b"%d" % number


@with_and_without_retries
def test_write_that_the_successor_has_seen_succeeds_once(site: Site) -> None:
    site.user.open(7)
    site.proxy.steps.append(lose_answer(lambda: site.other.write(b"%s, second" % site.other.open(9))))
    site.user.write(b"first")
    with pytest.raises(StaleToken):
        site.user.write(b"late")
    assert site.user.read() == b"first, second"


def test_outcome_is_unknown_when_the_object_has_forgotten_the_handle(site: Site) -> None:
    site.user.open(7)
    site.proxy.steps.append(lose_answer(lambda: [site.other.open(9) for _ in range(17)]))
    with pytest.raises(UnknownEffect, match="token 9"):
        site.user.write(b"first")
    with pytest.raises(StaleToken):
        site.user.write(b"late")


@pytest.mark.parametrize("arrives_in_time", [False, True])
def test_opening_settles_an_unknown_write(site: Site, arrives_in_time: bool) -> None:
    site.user.open(7)
    held: list[Request] = []
    site.proxy.steps += [held.append, drop]
    with pytest.raises(UnknownEffect):
        site.user.write(b"unknown")
    with pytest.raises(WriteConflict):
        site.user.write(b"next")

    if arrives_in_time:
        site.proxy.steps += [Request.forward, delay(held[0].forward)]
    assert site.user.open(7) == (b"unknown" if arrives_in_time else None)
    assert held[0].forward().status == 412


def test_delayed_copy_is_refused_although_the_content_has_returned(site: Site) -> None:
    site.user.open(7)
    for content in (b"idle", b"running", b"idle"):
        site.user.write(content)
    assert [copy.forward().status for copy in site.proxy.requests[-4:]] == [412] * 4


def test_refused_copy_says_nothing_about_a_delayed_one(site: Site) -> None:
    site.user.open(7)
    held: list[Request] = []
    site.proxy.steps += [held.append, Request.forward, refuse(403, "AccessDenied")]
    with pytest.raises(UnknownEffect):
        site.user.write(b"unknown")
    assert held[0].forward().status == 200


@pytest.mark.parametrize("retries", [1])
def test_refused_retry_of_the_sdk_says_nothing_about_its_first_copy(site: Site) -> None:
    site.user.open(7)
    site.proxy.steps += [refuse(504, "GatewayTimeout"), refuse(403, "AccessDenied")]
    with pytest.raises(UnknownEffect):
        site.user.write(b"unknown")


@pytest.mark.parametrize("server", ["minio"])
def test_attempts_are_limited(site: Site) -> None:
    site.user.open(7)
    site.proxy.steps += [drop, Request.forward] * 5
    with pytest.raises(UnknownEffect):
        site.user.write(b"unknown")


@pytest.mark.parametrize("exists", [False, True])
def test_late_opening_is_stale(site: Site, exists: bool) -> None:
    if exists:
        site.other.open(5)
    site.proxy.steps += [Request.forward, delay(lambda: site.other.open(9))]
    with pytest.raises(StaleToken):
        site.user.open(7)
    site.other.write(b"second")


@only_python
@pytest.mark.parametrize("size", [10, 2_000_000])
def test_write_whose_body_is_late_is_seen_or_refused(site: Site, size: int) -> None:
    site.user.open(7)
    openings = []
    with ThreadPoolExecutor() as pool:

        def open_meanwhile() -> None:
            openings.append(pool.submit(site.other.open, 9))
            # A server may lock the key until the body is complete.
            wait(openings, timeout=1)

        site.proxy.steps.append(lambda request: request.forward(before_last_byte=open_meanwhile))
        acknowledged = None
        with suppress(StaleToken):
            site.user.write(bytes(size))
            acknowledged = bytes(size)
    assert openings[0].result() == acknowledged
    site.other.write(b"second")


@only_python
def test_concurrent_handles_lose_and_repeat_nothing(site: Site) -> None:
    acknowledged: list[bytes] = []
    unknown: list[bytes] = []

    def append_rows(user: User) -> None:
        for _ in range(15):
            row = uuid.uuid4().hex.encode()
            try:
                user.write(b"%s %s" % (user.open(7) or b"", row))
                acknowledged.append(row)
            except UnknownEffect:
                unknown.append(row)
            except (WriteConflict, Unavailable):
                pass

    users = [site.add(language) for language in [PythonUser, RustUser] * 3]
    with ThreadPoolExecutor(len(users)) as pool:
        list(pool.map(append_rows, users))
    rows = (site.user.open(9) or b"").split()
    assert acknowledged
    assert sorted(row for row in rows if row not in unknown) == sorted(acknowledged)


# MinIO ignores If-Match for a missing object.
@pytest.mark.parametrize("server", ["seaweedfs"])
@pytest.mark.parametrize("answer", [Request.forward, refuse(404, "NoSuchKey")])
def test_deleted_object_is_not_created_again(site: Site, answer: Step) -> None:
    site.user.open(7)
    site.delete()
    site.proxy.steps.append(answer)
    for _ in range(2):
        with pytest.raises(Error, match="was deleted"):
            site.user.write(b"again")
    assert site.keys() == []

    site.other.open(5)
    site.proxy.steps += [Request.forward, delay(site.delete)]
    with pytest.raises(Error, match="was deleted"):
        site.user.open(7)
    assert site.keys() == []


@only_python
def test_warning_says_if_the_store_creates_deleted_objects_again(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    bucket = uuid.uuid4().hex
    site.s3.create_bucket(Bucket=bucket)
    FencedObject.open(site.s3, bucket, "state", 5)
    handle = FencedObject.open(site.s3, bucket, "state", 7)
    site.s3.delete_object(Bucket=bucket, Key="state")
    with suppress(Rejected):
        handle.write(b"again")
    is_created = FencedObject.read(site.s3, bucket, "state") is not None
    assert caplog.text.count("never delete a fenced object") == int(is_created)


def test_write_before_a_deletion_is_unknown(site: Site) -> None:
    site.user.open(7)
    site.proxy.steps.append(lose_answer(site.delete))
    with pytest.raises(UnknownEffect, match="was deleted"):
        site.user.write(b"first")
    assert site.keys() == []


@pytest.mark.parametrize("plain", [b"", b"plain\n"])
def test_plain_object_stays_until_it_is_adopted(site: Site, plain: bytes) -> None:
    site.user.open(7)
    site.put(plain)
    with pytest.raises(Error, match="overwritten"):
        site.user.write(b"first")
    for call in (site.user.read, lambda: site.user.open(7)):
        with pytest.raises(Rejected, match="not fenced.*adopt"):
            call()
    assert site.body() == plain

    assert site.user.open(7, "adopt") == site.other.open(9, "adopt") == plain
    with pytest.raises(StaleToken):
        site.user.open(7, "adopt")


@pytest.mark.parametrize("condition", ["If-Match", "If-None-Match"])
def test_store_that_ignores_a_condition_is_refused(site: Site, condition: str) -> None:
    def ignore_condition(request: Request) -> Answer:
        request.conditions.pop(condition, None)
        return request.forward()

    site.other.open(7)
    body = site.body()
    site.proxy.default = ignore_condition
    with pytest.raises(Rejected, match=f"ignores {condition};"):
        site.user.open(9)
    assert site.body() == body
    assert site.keys() == [site.key]


@one_server
@pytest.mark.parametrize("ignored", [None, "If-Match", "If-None-Match"])
@pytest.mark.parametrize("parity", [0, 1])
def test_conflict_in_the_probe_is_no_verdict(site: Site, ignored: str | None, parity: int) -> None:
    def conflict_at_every_other_write(request: Request) -> Answer | None:
        if request.method == "PUT" and sum(sent.method == "PUT" for sent in site.proxy.requests) % 2 == parity:
            return refuse(409, "ConditionalRequestConflict")(request)
        request.conditions.pop(ignored, None)
        return request.forward()

    site.proxy.default = conflict_at_every_other_write
    if ignored:
        with pytest.raises(Rejected, match=f"ignores {ignored};"):
            site.user.open(7)
    else:
        assert site.user.open(7) is None


@one_server
def test_conflict_that_names_an_existing_object_is_a_refusal(site: Site) -> None:
    def answer_as_azure(request: Request) -> Answer | None:
        answer = request.forward()
        exists = answer.status == 412 and "If-None-Match" in request.conditions
        return refuse(409, "BlobAlreadyExists")(request) if exists else answer

    site.proxy.default = answer_as_azure
    assert site.user.open(7) is None


@one_server
@pytest.mark.parametrize("unquoted", ["judged", "ignored", "refused"])
def test_etag_without_quotes_is_used_only_if_the_store_judges_it(site: Site, unquoted: str) -> None:
    def refuse_quotes(request: Request) -> Answer | None:
        etag = request.conditions.pop("If-Match", None)
        if etag and ('"' in etag or unquoted == "refused"):
            return refuse(412, "PreconditionFailed")(request)
        if etag and unquoted == "judged":
            request.conditions["If-Match"] = f'"{etag}"'
        return request.forward()

    site.proxy.default = refuse_quotes
    if unquoted == "judged":
        check_takeover(site.user, site.other)
    else:
        with pytest.raises(Rejected, match="ignores If-Match" if unquoted == "ignored" else "refuses its own ETag"):
            site.user.open(7)
        assert site.keys() == []


@one_server
@pytest.mark.parametrize("compressed_from", [1000, 5000])
def test_weak_etag_is_blamed_on_compression(site: Site, compressed_from: int) -> None:
    def weaken(request: Request) -> Answer:
        answer = request.forward()
        if len(answer.body) >= compressed_from:
            answer.headers["ETag"] = f"W/{answer.headers['ETag']}"
        return answer

    site.proxy.default = weaken
    # The probe is too short for this proxy, so only the object shows the fault.
    if compressed_from == 5000:
        site.user.open(7)
        site.user.write(bytes(5000))
        site.proxy.steps.append(drop)
        site.user.write(bytes(6000))
    with pytest.raises(Rejected, match="weak ETag.*turn off compression"):
        site.user.open(9)


@one_server
def test_store_that_changes_the_content_is_refused(site: Site, language: type[User]) -> None:
    def keep_trailer(request: Request) -> Answer:
        if request.method == "PUT":
            request.body += b"\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n"
        return request.forward()

    site.proxy.default = keep_trailer
    remedy = "when_required" if language is PythonUser else "proxy"
    with pytest.raises(Rejected, match=f"doesn't return what was written.*{remedy}"):
        site.user.open(7)
    assert site.keys() == []


@one_server
def test_store_without_conditions_is_refused(site: Site) -> None:
    site.proxy.default = refuse(501, "NotImplemented")
    with pytest.raises(Rejected, match="use a store with conditional writes"):
        site.user.open(7)


@pytest.mark.skipif(not HAS_CEPH, reason="`.ci/full fences` runs it")
@pytest.mark.parametrize("server", ["ceph"])
class TestCeph:
    def test_advised_setting_works_over_https(self, site: Site, language: type[User], monkeypatch) -> None:
        site.url = f"https://{os.environ['LEASEHOLD_CEPH_TLS']}"
        monkeypatch.setenv("AWS_CA_BUNDLE", os.environ["LEASEHOLD_CERTIFICATE"])
        with pytest.raises(Rejected, match='request_checksum_calculation="when_required"'):
            site.add(PythonUser).open(7)

        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
        check_takeover(site.add(language), site.add(type(site.other)))

    def test_versioned_bucket_is_refused(self, site: Site, language: type[User]) -> None:
        bucket = uuid.uuid4().hex
        site.s3.create_bucket(Bucket=bucket)
        site.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        with pytest.raises(Rejected, match="without versioning"):
            site.add(language, bucket).open(7)


def test_probe_survives_a_lost_answer_to_each_write(site: Site) -> None:
    def lose_every_other_answer(request: Request) -> Answer | None:
        answer = request.forward()
        writes = sum(sent.method == "PUT" for sent in site.proxy.requests)
        return None if request.method == "PUT" and writes % 2 else answer

    site.proxy.default = lose_every_other_answer
    site.user.open(7)
    assert site.keys() == [site.key]


@pytest.mark.parametrize("server", ["minio"])
def test_failed_probe_is_no_verdict(site: Site) -> None:
    refusals = [refuse(403, "AccessDenied"), refuse(400, "InvalidBucketName"), refuse(301, "Moved")]
    for fault, error in [(drop, Unavailable), *((refusal, Rejected) for refusal in refusals)]:
        site.proxy.default = fault
        with pytest.raises(error, match="can't write"):
            site.user.open(7)
        with pytest.raises(error, match="can't read"):
            site.user.read()


# MinIO closes the connection after a refusal.
@pytest.mark.parametrize("server", ["minio"])
def test_many_openings_succeed_and_leave_no_probe(site: Site) -> None:
    for token in range(50):
        site.other.open(token)
    assert site.keys() == [site.key]


def test_opening_needs_no_right_to_delete(site: Site) -> None:
    deny = refuse(403, "AccessDenied")
    site.proxy.default = lambda request: request.forward() if request.method in ("GET", "PUT") else deny(request)
    site.user.open(7)
    assert len(site.keys()) == 2


def test_opening_needs_no_right_to_read_the_probe(site: Site) -> None:
    deny = refuse(403, "AccessDenied")
    site.proxy.default = lambda request: (
        deny(request) if request.method == "GET" and "leasehold-probe" in request.path else request.forward()
    )
    site.user.open(7)
    assert site.keys() == [site.key]


# SeaweedFS creates missing buckets.
@pytest.mark.parametrize("server", ["minio"])
def test_missing_bucket_and_empty_key_are_rejected(site: Site, language: type[User]) -> None:
    with pytest.raises(Rejected, match="check the bucket"):
        site.add(language, "missing").open(7)
    site.key = ""
    with pytest.raises(Rejected, match="empty"):
        site.add(language).open(7)


@only_python
def test_interrupted_write_ends_its_handle(site: Site) -> None:
    def interrupt(**_: object) -> None:
        raise KeyboardInterrupt

    client = connect(site.url)
    handle = FencedObject.open(client, BUCKET, site.key, 7)
    client.meta.events.register("after-call.s3.PutObject", interrupt)
    with pytest.raises(KeyboardInterrupt):
        handle.write(b"interrupted")
    with pytest.raises(WriteConflict):
        handle.write(b"next")
    assert site.other.read() == b"interrupted"


@only_python
def test_mistakes_leave_the_handle_usable(site: Site) -> None:
    site.user.open(7)
    for token, error in [("9", TypeError), (9.0, TypeError), (True, TypeError), (-1, Rejected), (2**64, Rejected)]:
        with pytest.raises(error, match="lease.token"):
            site.user.open(token)
    for content in ("text", 3, None):
        with pytest.raises(TypeError, match="must be bytes"):
            site.user.write(content)
    with pytest.raises(TypeError, match="boto3.client"):
        FencedObject.open(boto3.resource("s3", endpoint_url=site.url), BUCKET, site.key, 9)
    with pytest.raises(TypeError, match="FencedObject.open"):
        pickle.dumps(site.user.handle)

    site.proxy.steps.append(refuse(403, "AccessDenied"))
    with pytest.raises(Rejected, match="AccessDenied"):
        site.user.write(b"denied")
    site.user.write(b"first")
