"""The S3 store repeats unanswered requests early, but waits for a store that is merely slow."""

import pytest
from botocore.exceptions import ReadTimeoutError
from botocore.httpsession import URLLib3Session
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server

from perdure.core.errors import ObjectStoreUnavailable
from perdure.storage.object_store import ABSENT, ConditionFailed
from perdure.storage.s3_store import OBJECT_SMALL_BYTES_MAX, S3Store

pytestmark = pytest.mark.slow


class Network:
    """Delays a real server's responses in virtual time, and records each request's timeout."""

    def __init__(self) -> None:
        self.delays: list[float] = []
        self.timeouts: list[float] = []
        self._now = 0.0
        self._send = URLLib3Session.send

    def monotonic(self) -> float:
        return self._now

    def send(self, session, request):
        timeout, delay = session._timeout.read_timeout, self.delays.pop(0) if self.delays else 0
        self.timeouts.append(timeout)
        self._now += min(delay, timeout)
        response = self._send(session, request)
        if delay > timeout:
            response.raw.close()
            raise ReadTimeoutError(endpoint_url=request.url)
        return response


@pytest.fixture(scope="module")
def server():
    with moto_server() as url:
        yield url


@pytest.fixture
def network() -> Network:
    return Network()


@pytest.fixture
def store(server: str, network: Network, monkeypatch: pytest.MonkeyPatch) -> S3Store:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    options = make_bucket(server)
    monkeypatch.setattr(URLLib3Session, "send", lambda *request: network.send(*request))
    return S3Store(options, network)


def test_unanswered_requests_are_repeated_early(store: S3Store, network: Network) -> None:
    network.delays = [300, 0] * 4
    store.put("k", b"v")
    assert store.get("k").content == b"v"
    assert [item.key for item in store.list("")] == ["k"]
    store.delete("k")
    assert network.timeouts == [2, 8] * 4


def test_slow_writes_get_more_time_until_they_recover(store: S3Store, network: Network) -> None:
    network.delays = [3, 3, 0, 3, 0, 0]
    store.put("k", b"")
    store.get("k")
    for _ in range(3):
        store.put("k", b"")
    store.put("large", bytes(OBJECT_SMALL_BYTES_MAX + 1))
    assert network.timeouts == [2, 8, 2, 8, 8, 2, 60]


def test_conditional_write_never_conflicts_with_itself(store: S3Store, network: Network) -> None:
    network.delays = [300]
    assert store.put("k", b"first", ABSENT) == store.get("k").etag
    with pytest.raises(ConditionFailed):
        store.put("k", b"first", ABSENT)
    network.delays = [300]
    with pytest.raises(ObjectStoreUnavailable):
        store.put("k", b"second", ABSENT)
    assert store.get("k").content == b"first"
