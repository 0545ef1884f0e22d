"""What is particular to ``gs://`` and ``az://``. test_object_store.py has the common contract."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

import obstore
import pytest
from tests.storage.azurite import azure_environment, azurite_server, make_azure_container
from tests.storage.destination import Destination
from tests.storage.gcs_imitation import gcs_environment, gcs_imitation, make_gcs_bucket
from tests.support.polling import wait_for

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.limits import MIB
from perdure.storage import cloud_store
from perdure.storage.cloud_store import CloudStore
from perdure.storage.object_store import ABSENT, Condition, ConditionFailed, Match

pytestmark = pytest.mark.slow

SECRET = "do-not-print-this"
DROP, FREEZE = 0, 1  # stand in for a status
REQUESTS: dict[str, Callable[[CloudStore], object]] = {
    "get": lambda store: store.get("k"),
    "put": lambda store: store.put("k", b"1"),
    "create": lambda store: store.put("k", b"1", ABSENT),
    "replace": lambda store: store.put("k", b"1", Match("1")),
    "delete": lambda store: store.delete("k"),
    "list": lambda store: list(store.list("")),
}
each_request = pytest.mark.parametrize("send", REQUESTS.values(), ids=REQUESTS)
each_condition = pytest.mark.parametrize("condition", [ABSENT, Match("1")], ids=["absent", "match"])


class Responder(ThreadingHTTPServer):
    """A server that gives the responses that a test prescribes, and then repeats the last one."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.host = f"127.0.0.1:{self.server_port}"
        self.url = f"http://{self.host}"
        self.responses: list[tuple[int, str]] = []
        self.content_type = "application/xml"
        self.paths: list[str] = []
        self.is_closing = threading.Event()

    def fail(self, status: int, code: str = "") -> None:
        body = f"<Error><Code>{code}</Code><Message>Why.\nRequestId:{os.urandom(4).hex()}</Message>"
        self.responses = [(status, f"{body}</Error>")]


class _Handler(BaseHTTPRequestHandler):
    server: Responder

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", "0")))
        self.server.paths.append(self.path)
        responses = self.server.responses
        status, body = responses.pop(0) if len(responses) > 1 else responses[0]
        if status == FREEZE:
            self.server.is_closing.wait()
        elif status != DROP:
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Content-Type", self.server.content_type)
            self.send_header("Connection", "close")
            self.send_header("ETag", "2")
            self.send_header("x-goog-generation", "2")
            self.end_headers()
            self.wfile.write(body.encode())

    do_DELETE = do_GET = do_POST = do_PUT = respond

    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the log of the server."""


@pytest.fixture
def responder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Responder]:
    """Runs a server, and points every endpoint of both clouds at it."""
    with Responder() as server:
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, server.host)
        for name in ("GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"):
            monkeypatch.setenv(name, server.url)
        for name in ("AZURE_MSI_ENDPOINT", "IDENTITY_ENDPOINT", "AZURE_AUTHORITY_HOST"):
            monkeypatch.setenv(name, server.url)
        monkeypatch.setenv("HOME", str(tmp_path))  # where gcloud leaves its credentials
        set_variables(monkeypatch, gcs_environment(server.url))
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
        monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"sv=1&sig={SECRET}")
        serving = threading.Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        yield server
        server.is_closing.set()
        server.shutdown()
        serving.join()


@pytest.fixture(params=["gs", "az"])
def store(request: pytest.FixtureRequest, responder: Responder) -> CloudStore:
    """A client of ``responder``."""
    return CloudStore(f"{request.param}://bucket/prefix")


@pytest.fixture(scope="module", params=["gs", pytest.param("az", marks=pytest.mark.long)])
def bucket(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Destination]:
    if request.param == "gs":
        with gcs_imitation() as url:
            yield make_gcs_bucket(url)
    else:
        with azurite_server(tmp_path_factory.mktemp("azurite")) as url:
            yield make_azure_container(url)


def set_variables(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def assert_hides_secret(error: BaseException) -> None:
    assert SECRET not in str(error)
    assert error.__cause__ is None and error.__suppress_context__


# --- Names ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("folder", ["a b", "100%", "%41", "größe/日本", "a+b&c=d", "x#y?z", "[~*]"])
def test_special_characters_round_trip(
    bucket: Destination, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    set_variables(monkeypatch, bucket.environment)
    store = CloudStore(f"{bucket.url}/{quote(folder)}/")
    keys = [f"{folder}/{folder}{number}" for number in range(2)]
    for key in keys:
        store.put(key, key.encode(), ABSENT)
    assert [each.key for each in store.list(f"{folder}/")] == keys
    assert [each.key for each in store.list("", keys[0])] == keys[1:]
    # The prefix is part of the object's name, exactly as in S3 or a directory.
    found = CloudStore(bucket.url).get(f"{folder}/{keys[0]}")
    assert found is not None and found.content == keys[0].encode()
    store.delete(keys[0])
    assert [each.key for each in store.list("")] == keys[1:]


def test_listing_with_partial_prefix_and_offset(
    bucket: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_variables(monkeypatch, bucket.environment)
    CloudStore(f"{bucket.url}/listed-too").put("a/1", b"")
    store = CloudStore(f"{bucket.url}/listed")
    keys = ["a-1", "a/1", "a/10", "a/2", "a/2/x", "ab", "b"]
    for key in keys:
        store.put(key, b"")
    for prefix in ("", "a", "a/", "a/1", "a/2/", "c/"):
        for after in ("", "a", "a/", "a/1", "a/11", "z"):
            expected = [key for key in keys if key.startswith(prefix) and key > after]
            assert [each.key for each in store.list(prefix, after)] == expected


def test_destination_without_prefix(bucket: Destination, monkeypatch: pytest.MonkeyPatch) -> None:
    set_variables(monkeypatch, bucket.environment)
    store = CloudStore(bucket.url.removesuffix("/some/prefix"))
    store.put("top", b"1")
    assert [(each.key, each.size) for each in store.list("t")] == [("top", 1)]


def test_listing_skips_the_placeholder_of_its_folder(responder: Responder) -> None:
    responder.responses = [(200, gcs_listing("prefix/", "prefix/b", "prefix/a"))]
    assert [each.key for each in CloudStore("gs://bucket/prefix").list("")] == ["a", "b"]


def test_unlistable_object_is_named(responder: Responder) -> None:
    responder.responses = [(200, gcs_listing("prefix/a//b"))]
    with pytest.raises(ObjectStoreRefused, match="prefix/a//b"):
        list(CloudStore("gs://bucket/prefix").list(""))


def gcs_listing(*names: str) -> str:
    details = "<Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
    items = "".join(f"<Contents><Key>{name}</Key>{details}</Contents>" for name in names)
    return f"<ListBucketResult>{items}</ListBucketResult>"


# --- Refusals -------------------------------------------------------------------------------------


# A deletion may succeed instead, since the object is gone either way.
@pytest.mark.parametrize("name", sorted(REQUESTS.keys() - {"delete"}))
def test_missing_bucket_is_refused(
    bucket: Destination, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    set_variables(monkeypatch, bucket.environment)
    store = CloudStore(f"{bucket.url[:2]}://missing/prefix")
    with pytest.raises(ObjectStoreRefused, match=r"NoSuchBucket|ContainerNotFound"):
        REQUESTS[name](store)


def test_missing_object_is_not_mistaken_for_a_missing_bucket(
    bucket: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_variables(monkeypatch, bucket.environment)
    store = CloudStore(f"{bucket.url}/NoSuchBucket/ContainerNotFound")
    store.delete("k")
    assert store.get("k") is None


@each_request
def test_rejected_credentials_are_refused(
    store: CloudStore, responder: Responder, send: Callable[[CloudStore], object]
) -> None:
    messages = set()
    for _ in range(2):
        responder.fail(403, "AuthenticationFailed")
        with pytest.raises(ObjectStoreRefused, match="403 AuthenticationFailed: Why") as caught:
            send(store)
        assert_hides_secret(caught.value)
        messages.add(str(caught.value))
    assert len(messages) == 1  # A node logs a failure whenever its message changes.


@pytest.mark.parametrize(("status", "code"), [(412, "LeaseIdMissing"), (409, "BlobArchived")])
@each_condition
def test_forbidden_write_is_not_a_failed_condition(
    responder: Responder, condition: Condition, status: int, code: str
) -> None:
    responder.fail(status, code)
    with pytest.raises(ObjectStoreRefused, match=code):
        CloudStore("az://bucket").put("k", b"1", condition)


@pytest.mark.parametrize(
    ("status", "error"), [("403 Denied", ObjectStoreRefused), ("503 Busy", ObjectStoreUnavailable)]
)
def test_failed_deletion_in_azure_batch(
    responder: Responder, status: str, error: type[Exception]
) -> None:
    part = f"Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status}\r\n\r\n"
    responder.content_type = "multipart/mixed; boundary=b"
    responder.responses = [(202, f"--b\r\n{part}\r\n--b--\r\n")]
    with pytest.raises(error, match=status):
        CloudStore("az://bucket").delete("k")


@pytest.mark.parametrize(
    ("scheme", "name", "value", "expected"),
    [
        ("az", "AZURE_STORAGE_ACCOUNT_NAME", None, "AZURE_STORAGE_ACCOUNT_NAME"),
        ("az", "AZURE_STORAGE_ACCOUNT_KEY", SECRET, "Invalid Access Key"),
        ("az", "AZURE_STORAGE_SAS_TOKEN", SECRET, "SAS"),
        ("az", "AZURE_STORAGE_TOKEN", f"{SECRET}\n", "trailing newline"),
        ("gs", "GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(f'{{"key": "{SECRET}"}}'), "decode"),
        ("gs", "GOOGLE_APPLICATION_CREDENTIALS", f'{{\n"key": "{SECRET}"}}', "Unable to open"),
    ],
)
def test_malformed_variable_is_refused_without_its_value(
    responder: Responder,
    monkeypatch: pytest.MonkeyPatch,
    scheme: str,
    name: str,
    value: str | None,
    expected: str,
) -> None:
    monkeypatch.delenv("GOOGLE_SERVICE_ACCOUNT_KEY")
    if value is None:
        monkeypatch.delenv(name)
    else:
        monkeypatch.setenv(name, value)
    with pytest.raises(ObjectStoreRefused, match=expected) as caught:
        CloudStore(f"{scheme}://bucket").get("k")
    assert_hides_secret(caught.value)
    assert not responder.paths


def test_missing_library_is_reported(store: CloudStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ObjectStoreRefused, match=r"perdure\[cloud\]"):
        store.get("k")


# --- Azure's endpoint -----------------------------------------------------------------------------


@pytest.mark.parametrize("is_set_first", [True, False])
def test_programs_azure_endpoint_gets_no_requests(
    responder: Responder, monkeypatch: pytest.MonkeyPatch, is_set_first: bool
) -> None:
    # Left to itself, obstore uses whichever variable comes last in the environment.
    variables = [
        ("AZURE_ENDPOINT", f"{responder.url}/model"),
        ("AZURE_STORAGE_ENDPOINT", f"{responder.url}/storage"),
    ]
    set_variables(monkeypatch, azure_environment(responder.url))
    monkeypatch.delenv("AZURE_STORAGE_ENDPOINT")
    set_variables(monkeypatch, dict(variables if is_set_first else reversed(variables)))
    responder.responses = [(200, "")]
    CloudStore("az://bucket").put("k", b"1")
    assert responder.paths == ["/storage/bucket/k"]


@pytest.mark.parametrize(
    ("scheme", "name"),
    [
        ("az", "AZURE_STORAGE_ACCOUNT_KEY"),
        ("az", "AZURE_STORAGE_TOKEN"),
        ("gs", "GOOGLE_APPLICATION_CREDENTIALS"),
        ("gs", "GOOGLE_SERVICE_ACCOUNT"),
    ],
)
def test_empty_variable_does_not_replace_the_key(
    responder: Responder, monkeypatch: pytest.MonkeyPatch, scheme: str, name: str
) -> None:
    monkeypatch.setenv(name, "")
    responder.responses = [(200, "")]
    CloudStore(f"{scheme}://bucket").put("k", b"1")
    (path,) = responder.paths
    assert (SECRET in path) == (scheme == "az")
    assert os.environ[name] == "", "workers still inherit it"


@pytest.mark.parametrize(
    "variables",
    [{}, {"AZURE_ENDPOINT": "http://127.0.0.1:1/model"}, {"AZURE_STORAGE_ENDPOINT": ""}],
)
def test_default_azure_endpoint_is_the_accounts_own(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]
) -> None:
    account = {"AZURE_STORAGE_ACCOUNT_NAME": "shop", "AZURE_STORAGE_ACCOUNT_KEY": "a2V5"}
    set_variables(monkeypatch, account | variables)
    client = CloudStore("az://bucket")._make_client(retries=0, timeout_ms=1_000)
    # With an account key, signing a URL sends no request.
    url = obstore.sign(client, "GET", "k", timedelta(minutes=1))
    assert url.startswith("https://shop.blob.core.windows.net/bucket/k?")


# --- Credentials that change ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "error"), [(DROP, ObjectStoreUnavailable), (404, ObjectStoreRefused)]
)
def test_credentials_are_looked_up_again_if_there_is_no_token(
    responder: Responder, monkeypatch: pytest.MonkeyPatch, status: int, error: type[Exception]
) -> None:
    monkeypatch.delenv("AZURE_STORAGE_SAS_TOKEN")
    for name in ("AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"):
        monkeypatch.setenv(name, SECRET)
    store = CloudStore("az://bucket")
    responder.fail(status)
    with pytest.raises(error, match=r"access token failed.*AZURE_") as caught:
        store.put("k", b"1", Match("1"))
    assert_hides_secret(caught.value)
    set_variables(monkeypatch, azure_environment(responder.url))
    responder.responses = [(200, "")]
    assert store.put("k", b"1", Match("1")) == "2"


def test_late_or_replaced_key_file_is_used(
    responder: Responder, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = tmp_path / "key.json"
    monkeypatch.delenv("GOOGLE_SERVICE_ACCOUNT_KEY")
    monkeypatch.delenv("GOOGLE_BASE_URL")
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", str(path))
    store = CloudStore("gs://bucket")
    with pytest.raises(ObjectStoreRefused, match="Unable to open"):
        store.put("k", b"1")
    path.write_text(gcs_environment(responder.url)["GOOGLE_SERVICE_ACCOUNT_KEY"])
    responder.responses = [(401, ""), (200, "")]
    with pytest.raises(ObjectStoreRefused, match="401"):
        store.put("k", b"1")
    path.write_text(gcs_environment(f"{responder.url}/new")["GOOGLE_SERVICE_ACCOUNT_KEY"])
    store.put("k", b"1")
    assert responder.paths == ["/bucket/k", "/new/bucket/k"]


# --- Transient failures ---------------------------------------------------------------------------


@pytest.mark.parametrize("status", [DROP, 408, 429, 500, 503])
@each_condition
def test_conditional_write_is_never_repeated(
    store: CloudStore, responder: Responder, condition: Condition, status: int
) -> None:
    responder.responses = [(status, ""), (412, "")]
    with pytest.raises(ObjectStoreUnavailable) as caught:
        store.put("k", b"1", condition)
    assert_hides_secret(caught.value)
    assert len(responder.paths) == 1
    with pytest.raises(ConditionFailed):
        store.put("k", b"1", condition)


def test_unconditional_write_is_retried(store: CloudStore, responder: Responder) -> None:
    responder.responses = [(429, ""), (200, "")]
    assert store.put("k", b"1") == "2"


def test_frozen_server_times_out(
    store: CloudStore, responder: Responder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cloud_store, "CLOUD_READ_TIMEOUT_MS", 50)
    responder.fail(FREEZE)
    with pytest.raises(ObjectStoreUnavailable, match="timed out"):
        store.put("k", b"1", ABSENT)


def test_large_uploads_get_more_time() -> None:
    sizes = (0, MIB, MIB + 1, 64 * MIB)
    assert [cloud_store._timeout_ms(size) // 1000 for size in sizes] == [20, 20, 80, 1280]


def test_library_is_loaded_lazily_and_does_not_delay_the_exit(responder: Responder) -> None:
    program = """if True:
        import sys, threading
        from perdure.node.config.model import SnapshotsConfig
        from perdure.node.runtime.snapshot_setup import open_store
        store = open_store(SnapshotsConfig(destination="gs://bucket"))
        assert "obstore" not in sys.modules
        threading.Thread(target=store.get, args=("k",), daemon=True).start()
        sys.stdin.read()
    """
    responder.fail(FREEZE)
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        wait_for(lambda: responder.paths or process.poll() is not None)
    assert (process.returncode, responder.paths) == (0, ["/bucket/k"])
