"""Conditional writes work whether a store matches ETags with their quotes, without, or both."""

from collections.abc import Iterator

import pytest
from botocore.exceptions import ReadTimeoutError
from botocore.httpsession import URLLib3Session
from tests.storage.scripted_s3 import (
    Request,
    ScriptedS3,
    bare_only,
    either_form,
    etag_of,
    quoted_only,
    scripted_s3,
)

from perdure.core.errors import ObjectStoreUnavailable
from perdure.storage.object_store import ConditionFailed, Match

pytestmark = pytest.mark.slow

OLD = Match(etag_of(b"old"))


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedS3]:
    with scripted_s3(monkeypatch) as server:
        server.objects["k"] = b"old"
        yield server


def is_bare(request: Request) -> bool:
    return request.if_match is not None and not request.if_match.startswith('"')


def lose_next_response(monkeypatch: pytest.MonkeyPatch, s3: ScriptedS3, is_lost) -> None:
    send, lost = URLLib3Session.send, []

    def send_and_time_out(session, request):
        response = send(session, request)
        if not lost and is_lost(s3.requests[-1]):
            lost.append(request)
            response.raw.close()
            raise ReadTimeoutError(endpoint_url=request.url)
        return response

    monkeypatch.setattr(URLLib3Session, "send", send_and_time_out)


@pytest.mark.parametrize("matches", [bare_only, quoted_only, either_form])
def test_only_the_current_etag_matches(s3: ScriptedS3, matches) -> None:
    s3.matches, store = matches, s3.open()
    for key in ("k", "missing"):
        with pytest.raises(ConditionFailed):
            store.put(key, b"wrong", Match(etag_of(b"other")))
    etag = store.put("k", b"new", OLD)
    assert any(map(is_bare, s3.requests)) == (matches is bare_only)

    s3.requests.clear()
    with pytest.raises(ConditionFailed):
        store.put("k", b"stale", OLD)
    store.put("k", b"newer", Match(etag))
    assert [request.method for request in s3.requests] == ["PUT", "PUT"]
    assert s3.objects == {"k": b"newer"}


def test_rival_that_writes_just_before_the_bare_attempt_wins(s3: ScriptedS3) -> None:
    s3.matches = bare_only
    s3.before = lambda request: s3.objects.update(k=b"rival") if is_bare(request) else None
    with pytest.raises(ConditionFailed):
        s3.open().put("k", b"new", OLD)
    assert s3.objects == {"k": b"rival"}


def test_one_rejection_does_not_remove_the_quotes(s3: ScriptedS3) -> None:
    statuses = [412]
    s3.before = lambda _: statuses.pop() if statuses else None
    s3.open().put("k", b"new", OLD)
    assert not any(map(is_bare, s3.requests))


def test_store_that_forbids_bare_etags_reports_conflicts(s3: ScriptedS3) -> None:
    store = s3.open()
    s3.matches = lambda *_: False
    s3.before = lambda request: 400 if is_bare(request) else None
    with pytest.raises(ConditionFailed):
        store.put("k", b"new", OLD)
    s3.matches = quoted_only
    assert store.put("k", b"new", OLD) == etag_of(b"new")


def test_conflict_is_reported_if_the_object_cannot_be_read(s3: ScriptedS3) -> None:
    s3.before = lambda request: 403 if request.method == "GET" else None
    with pytest.raises(ConditionFailed):
        s3.open().put("k", b"new", Match(etag_of(b"other")))


def test_write_with_unknown_outcome_is_not_repeated(s3: ScriptedS3) -> None:
    s3.after_write = lambda _: 500
    with pytest.raises(ObjectStoreUnavailable):
        s3.open().put("k", b"new", OLD)
    assert len(s3.requests) == 1


def test_bare_write_never_conflicts_with_itself(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.matches, writes = bare_only, []
    s3.after_write = writes.append
    lose_next_response(monkeypatch, s3, is_bare)
    assert s3.open().put("k", b"new", OLD) == etag_of(b"new")
    assert len(writes) == 1


def test_refusal_after_a_lost_response_leaves_the_outcome_unknown(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.matches = bare_only
    s3.before = lambda _: 403 if s3.objects["k"] == b"new" else None
    lose_next_response(monkeypatch, s3, is_bare)
    with pytest.raises(ObjectStoreUnavailable):
        s3.open().put("k", b"new", OLD)


def test_reading_an_object_back_does_not_settle_the_form(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.matches, store = bare_only, s3.open()
    lose_next_response(monkeypatch, s3, lambda _: True)
    store.put("k", b"old", OLD)
    assert store.put("k", b"new", OLD) == etag_of(b"new")
