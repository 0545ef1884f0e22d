"""The contract that every object store must meet, followed by tests of particular stores."""

import asyncio
import errno
import multiprocessing
import os
import random
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import cache, partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import pytest
from botocore.session import Session
from msgspec.structs import replace
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.storage.destination import Destination
from tests.storage.gcs_imitation import PAGE_SIZE
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.storage.stores import open_client, running_store

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.executor import PoolExecutor
from perdure.core.limits import OBJECT_WHOLE_BYTES_MAX
from perdure.node.snapshots.destination.store_self_test import StoreSelfTest
from perdure.storage import s3_store
from perdure.storage.disk import OsFile
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import (
    ABSENT,
    Condition,
    ConditionFailed,
    Contended,
    DirectoryStore,
    Match,
    ObjectStore,
)
from perdure.storage.s3_store import S3Options, S3Store


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with moto_server() as url:
        yield url


Maker = Callable[[], ObjectStore]


# These three are downloaded, and run as separate processes.
_SERVERS = [
    pytest.param(kind, marks=pytest.mark.long) for kind in ("seaweedfs", "minio", "azurite")
]


@pytest.fixture(scope="module")
def find_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Destination]]:
    """Returns a function that starts each kind of store when it is first needed."""
    with ExitStack() as stack:
        yield cache(
            lambda kind: stack.enter_context(running_store(kind, tmp_path_factory.mktemp(kind)))
        )


@pytest.fixture(params=["directory", "sealed", "simulated", "moto", "gcs-imitation", *_SERVERS])
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def maker(
    kind: str,
    find_store: Callable[[str], Destination],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Maker:
    """Returns a function that creates clients of the same empty destination."""
    if kind == "sealed":
        store = DirectoryStore(tmp_path / "objects")
        return lambda: SealedStore(store, [b"k" * 32], SystemEntropy())
    if kind == "simulated":
        bucket = SimBucket()
        return lambda: SimObjectStore(bucket, random.Random(1))
    return partial(open_client, find_store(kind).below(uuid4().hex), monkeypatch)


@pytest.mark.slow
def test_put_is_visible_to_all_clients(maker: Maker) -> None:
    store, other = maker(), maker()
    assert store.get("a/b") is None
    etag = store.put("a/b", b"one")
    found = other.get("a/b")
    assert found is not None
    assert (found.content, found.etag) == (b"one", etag)
    assert other.put("a/b", b"two") != etag
    found = store.get("a/b")
    assert found is not None
    assert found.content == b"two"
    assert store.put("empty", b"")
    found = other.get("empty")
    assert found is not None
    assert found.content == b""


@pytest.mark.slow
def test_put_if_absent(maker: Maker) -> None:
    store = maker()
    etag = store.put("k", b"first", ABSENT)
    with pytest.raises(ConditionFailed):
        maker().put("k", b"second", ABSENT)
    found = store.get("k")
    assert found is not None
    assert (found.content, found.etag) == (b"first", etag)
    store.delete("k")
    assert store.put("k", b"third", ABSENT)


@pytest.mark.slow
def test_put_if_etag_matches(maker: Maker) -> None:
    store = maker()
    first = store.put("k", b"1")
    second = store.put("k", b"2", Match(first))
    with pytest.raises(ConditionFailed):
        store.put("k", b"3", Match(first))
    assert store.put("k", b"4", Match(second))
    found = store.get("k")
    assert found is not None
    assert found.content == b"4"


@pytest.mark.slow
def test_deleted_object_matches_no_etag(
    maker: Maker, kind: str, request: pytest.FixtureRequest
) -> None:
    if kind == "minio":
        reason = "this version of MinIO ignores If-Match if the object is missing"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=pytest.fail.Exception))
    store = maker()
    etag = store.put("k", b"1")
    store.delete("k")
    with pytest.raises(ConditionFailed):
        store.put("k", b"2", Match(etag))
    assert store.get("k") is None


def test_delete_is_idempotent(maker: Maker) -> None:
    store = maker()
    store.put("p/0/a", b"1")
    store.put("p/0/b", b"1")
    for _ in range(2):
        store.delete("p/0/a")
    store.delete("never/there")
    assert store.get("p/0/a") is None
    assert [item.key for item in store.list("")] == ["p/0/b"]
    store.delete("p/0/b")
    assert list(store.list("")) == []


def test_list_by_prefix_is_ascending(maker: Maker) -> None:
    store = maker()
    assert list(store.list("")) == []
    for key in ("p/10/x", "p/1/x", "p/1/y", "q", "p/1x"):
        store.put(key, key.encode())
    assert [item.key for item in store.list("p/1")] == ["p/1/x", "p/1/y", "p/10/x", "p/1x"]
    assert [item.key for item in store.list("p/1/")] == ["p/1/x", "p/1/y"]
    # A seal takes some bytes, too.
    assert [(item.key, 1 <= item.size < 100) for item in store.list("q")] == [("q", True)]
    assert list(store.list("nothing")) == []


@pytest.mark.slow
def test_list_starts_after_a_key(maker: Maker) -> None:
    store = maker()
    keys = ["log/a/10", "log/a/11", "log/a/20", "log/c/00"]
    for key in (*keys, "sets/a"):
        store.put(key, b"x")
    for after in ("log/a/1", "log/a/10", "log/a/2", "log/a/3", "log/b/5", "log/c/00"):
        listed = [item.key for item in store.list("log/", after)]
        assert listed == [key for key in keys if key > after], after


@pytest.mark.parametrize(
    ("kind", "page_size"),
    [
        pytest.param("gcs-imitation", PAGE_SIZE, marks=pytest.mark.slow),
        pytest.param("seaweedfs", 1000, marks=pytest.mark.long),
        pytest.param("minio", 1000, marks=pytest.mark.long),
        pytest.param("azurite", 5000, marks=pytest.mark.long),
    ],
)
def test_list_continues_on_the_next_page(maker: Maker, page_size: int) -> None:
    store = maker()
    keys = [f"log/{number:05}" for number in range(page_size + 5)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda key: store.put(key, b""), keys))
    assert [item.key for item in store.list("log/")] == keys
    assert [item.key for item in store.list("log/", keys[1])] == keys[2:]
    assert [item.key for item in store.list("log/", keys[-3])] == keys[-2:]


def test_list_has_modification_times(maker: Maker) -> None:
    store = maker()
    store.put("a", b"1")
    store.put("b", b"1")
    times = [item.modified_ms for item in store.list("")]
    assert len(times) == 2
    assert all(abs(time - times[0]) < 60_000 for time in times)


@pytest.mark.long
def test_conditional_put_of_large_object(maker: Maker) -> None:
    store = maker()
    large = random.Random(1).randbytes(OBJECT_WHOLE_BYTES_MAX + 4321)
    etag = store.put("large", large, ABSENT)
    found = store.get("large")
    assert found is not None
    assert found.content == large
    assert found.etag == etag
    with pytest.raises(ConditionFailed):
        store.put("large", large[1:], ABSENT)
    store.put("large", large[1:])
    found = store.get("large")
    assert found is not None
    assert found.content == large[1:]


@pytest.mark.slow
def test_one_of_several_concurrent_writers_succeeds(maker: Maker) -> None:
    stores = [maker() for _ in range(6)]
    start = threading.Barrier(len(stores))

    def write(condition: Condition, store: ObjectStore, content: bytes) -> str:
        start.wait()
        try:
            store.put("k", content, condition)
        except (ConditionFailed, Contended):
            return "lost"
        except ObjectStoreUnavailable:  # A server may keep a writer waiting until it times out.
            return "unknown"
        return "won"

    condition: Condition = ABSENT
    with ThreadPoolExecutor(len(stores)) as threads:
        for _ in range(3):
            contents = [uuid4().bytes for _ in stores]
            results = threads.map(partial(write, condition), stores, contents)
            outcomes = dict(zip(contents, results, strict=True))
            found = stores[0].get("k")
            assert found is not None
            assert outcomes.pop(found.content) != "lost"
            assert "won" not in outcomes.values()
            condition = Match(found.etag)


@pytest.mark.slow
def test_self_test_passes_and_leaves_nothing_behind(maker: Maker) -> None:
    store = maker()

    async def find_fault() -> str | None:
        with closing(PoolExecutor("test", 4)) as threads:
            return await StoreSelfTest(store, threads, SystemEntropy()).find_fault()

    assert asyncio.run(find_fault()) is None
    assert list(store.list("")) == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["moto", "gcs-imitation", *_SERVERS[1:]])
def test_missing_bucket_is_reported(
    kind: str, find_store: Callable[[str], Destination], monkeypatch: pytest.MonkeyPatch
) -> None:
    """SeaweedFS is left out, because it creates a bucket on the first write."""
    found = find_store(kind)
    url = f"{urlsplit(found.url).scheme}://nowhere"
    store = open_client(Destination(url, found.environment, found.endpoint_url), monkeypatch)
    for request in (partial(store.put, "k", b""), partial(store.get, "k")):
        with pytest.raises(ObjectStoreRefused, match="nowhere"):
            request()
    with pytest.raises(ObjectStoreRefused, match="nowhere"):
        list(store.list(""))


def _add(root: Path, count: int) -> None:
    store = DirectoryStore(root)
    for _ in range(count):
        while True:
            found = store.get("counter")
            try:
                if found is None:
                    store.put("counter", b"1", ABSENT)
                else:
                    store.put("counter", b"%d" % (int(found.content) + 1), Match(found.etag))
                break
            except ConditionFailed:
                continue


@pytest.mark.long
def test_directory_store_with_several_processes(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    processes = [context.Process(target=_add, args=(tmp_path, 40)) for _ in range(3)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    found = DirectoryStore(tmp_path).get("counter")
    assert found is not None
    assert found.content == b"120"


def test_directory_store_in_a_file_is_unavailable(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(ObjectStoreUnavailable, match="file"):
        DirectoryStore(tmp_path / "file").put("k", b"")


def test_directory_store_ignores_incomplete_write(tmp_path: Path) -> None:
    (tmp_path / ".writing").write_bytes(b"half of")
    store = DirectoryStore(tmp_path)
    assert list(store.list("")) == []
    store.put("k", b"whole", ABSENT)
    assert [item.key for item in store.list("")] == ["k"]


def test_directory_store_is_private(tmp_path: Path) -> None:
    mask = os.umask(0)
    try:
        DirectoryStore(tmp_path / "new" / "store").put("p/0/a", b"data")
    finally:
        os.umask(mask)
    made = list(tmp_path.rglob("*"))
    assert len(made) == 6
    assert [path for path in made if path.stat().st_mode & 0o077] == []


def test_directory_store_on_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: OsFile) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(OsFile, "sync_data", refuse)
    with pytest.raises(ObjectStoreUnavailable):
        DirectoryStore(tmp_path).put("k", b"most of it")
    assert [path.name for path in tmp_path.iterdir()] == [".lock"]


@pytest.mark.slow
def test_failed_multipart_upload_is_aborted(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)

    def refuse(*_: object) -> str:
        raise ConnectionResetError("the line is dead")

    monkeypatch.setattr(s3_store, "_put_part", refuse)
    options = make_bucket(server)
    with pytest.raises(ObjectStoreUnavailable):
        S3Store(options).put("large", bytes(OBJECT_WHOLE_BYTES_MAX + 1))
    client: Any = Session().create_client("s3", endpoint_url=server)
    assert "Uploads" not in client.list_multipart_uploads(Bucket=options.bucket)
    client.close()


@pytest.mark.slow
def test_missing_credentials_are_reported(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    store = S3Store(S3Options(bucket="b", endpoint_url=server, is_path_style=True))
    with pytest.raises(ObjectStoreRefused, match="credentials"):
        store.get("k")


@contextmanager
def server_responding(choose: Callable[[BaseHTTPRequestHandler], int]) -> Generator[S3Store]:
    """Yields a store whose server responds with a status only."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", "0")))
            self.send_response(choose(self))
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_DELETE = do_GET = do_PUT = answer

        def log_message(self, format: str, *args: object) -> None:
            """Suppresses the log of the server."""

    with HTTPServer(("127.0.0.1", 0), Handler) as served:
        serving = threading.Thread(target=served.serve_forever)
        serving.start()
        try:
            url = f"http://127.0.0.1:{served.server_port}"
            yield S3Store(S3Options(bucket="b", endpoint_url=url, is_path_style=True))
        finally:
            served.shutdown()
            serving.join()


@pytest.mark.slow
def test_store_without_conditional_writes_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some stores respond with 501 to conditional writes. A retry doesn't help then."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with (
        server_responding(
            lambda request: 501 if request.headers["If-None-Match"] else 200
        ) as store,
        pytest.raises(ObjectStoreRefused, match="conditional writes"),
    ):
        store.put("k", b"", ABSENT)


@pytest.mark.slow
def test_writes_have_the_checksum_that_object_lock_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    wanted = "XUFAKrxLKna5cZ2REBfFkg=="  # of "hello"
    with server_responding(
        lambda request: 200 if request.headers["Content-MD5"] == wanted else 400
    ) as store:
        monkeypatch.setattr(s3_store, "_etag_of", lambda _: "tag")
        assert store.put("k", b"hello", ABSENT) == "tag"


@pytest.mark.slow
def test_directory_buckets_get_another_checksum(monkeypatch: pytest.MonkeyPatch) -> None:
    """They refuse MD5."""
    for name, value in {**CREDENTIALS, "AWS_S3_DISABLE_EXPRESS_SESSION_AUTH": "true"}.items():
        monkeypatch.setenv(name, value)
    found = list[tuple[str | None, str | None]]()

    def choose(request: BaseHTTPRequestHandler) -> int:
        found.append((request.headers["Content-MD5"], request.headers["x-amz-checksum-crc32"]))
        return 200

    with server_responding(choose) as store:
        options = replace(store._options, bucket="b--usw2-az1--x-s3")
        monkeypatch.setattr(s3_store, "_etag_of", lambda _: "tag")
        assert S3Store(options).put("k", b"hello", ABSENT) == "tag"
    assert found == [(None, "NhCmhg==")]


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "folder"), [("sets/0-pin-", "sets/"), ("sets/", "sets/")])
def test_listing_requests_whole_folders(
    monkeypatch: pytest.MonkeyPatch, prefix: str, folder: str
) -> None:
    """Directory buckets reject any other prefix."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    requested = list[str]()

    def choose(request: BaseHTTPRequestHandler) -> int:
        requested.extend(parse_qs(urlsplit(request.path).query)["prefix"])
        return 403

    with server_responding(choose) as store, pytest.raises(ObjectStoreRefused):
        list(store.list(prefix))
    assert set(requested) == {folder}


def test_listing_is_sorted_whatever_the_store_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Directory buckets of AWS list in another order."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    pages = [["p/b", "p/a"], ["p/0"]]

    def respond(*_: object) -> dict[str, Any]:
        names = pages.pop(0)
        items = [{"Key": k, "Size": 1, "LastModified": datetime.now(UTC)} for k in names]
        return {"Contents": items, "IsTruncated": bool(pages), "NextContinuationToken": "x"}

    monkeypatch.setattr(S3Store, "_list_page", respond)
    store = S3Store(S3Options(bucket="b", prefix="p"))
    assert [item.key for item in store.list("")] == ["0", "a", "b"]


def test_listing_marks_archived_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    items = [
        {"Key": kind, "Size": 1, "LastModified": datetime.now(UTC), "StorageClass": kind}
        for kind in ("DEEP_ARCHIVE", "GLACIER", "GLACIER_IR", "STANDARD", "STANDARD_IA")
    ]
    monkeypatch.setattr(S3Store, "_list_page", lambda *_: {"Contents": items})
    listed = S3Store(S3Options(bucket="b")).list("")
    assert [item.key for item in listed if item.is_archived] == ["DEEP_ARCHIVE", "GLACIER"]


@pytest.mark.slow
def test_credentials_file_is_read_again_after_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = ["old"]

    def choose(request: BaseHTTPRequestHandler) -> int:
        return 204 if f"Credential={wanted[0]}/" in request.headers["Authorization"] else 403

    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    keys = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(keys))
    text = "[default]\naws_access_key_id = {}\naws_secret_access_key = secret\n"
    keys.write_text(text.format("old"))
    with server_responding(choose) as store:
        store.delete("k")
        wanted[0] = "new"
        with pytest.raises(ObjectStoreRefused):
            store.delete("k")
        keys.write_text("[default")  # half of it
        with pytest.raises(ObjectStoreRefused):
            store.delete("k")
        keys.write_text(text.format("new"))
        with pytest.raises(ObjectStoreRefused):
            store.delete("k")
        store.delete("k")


@pytest.mark.slow
def test_unreachable_s3_store_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    store = S3Store(S3Options(bucket="b", endpoint_url="http://127.0.0.1:1", is_path_style=True))
    with pytest.raises(ObjectStoreUnavailable):
        store.put("k", b"", ABSENT)


@pytest.mark.slow
def test_retries_reuse_the_loaded_api_definitions(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    statuses = iter([503, 204])
    with server_responding(lambda _: next(statuses)) as store:
        store.delete("k")
    first, second = (client.meta.service_model.metadata for client in store._clients.values())
    assert first is second


def test_missing_boto3_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "botocore.exceptions", None)
    with pytest.raises(ObjectStoreRefused, match=r"perdure\[s3\]"):
        S3Store(S3Options(bucket="b")).get("k")
