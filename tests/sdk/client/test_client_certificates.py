"""Clients present a certificate to a TLS listener that requires one."""

import asyncio
import gc
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

import pytest
from tests.cluster.transport.certificates import Authority

from perdure import Client, SyncClient, Unreachable


class _NameOfCaller(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.connection.getpeercert()["subject"][0][0][1].encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\n")
        self.wfile.write(b"content-length: %d\r\n\r\n%b" % (len(name), name))


@pytest.fixture
def authority():
    return Authority("test CA")


@pytest.fixture
def files(authority, tmp_path):
    issued = authority.issue(tmp_path / "client", "checkout")
    return {
        "ca_file": issued.authority,
        "certificate_file": issued.certificate,
        "key_file": issued.key,
    }


@pytest.fixture
def url(authority, tmp_path):
    issued = authority.issue(tmp_path / "server", "server")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=issued.authority)
    context.load_cert_chain(issued.certificate, issued.key)
    context.verify_mode = ssl.CERT_REQUIRED
    with ThreadingHTTPServer(("127.0.0.1", 0), _NameOfCaller) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture(params=["async", "blocking"])
def connect(request, url):
    @contextmanager
    def connect(**options):
        runner = asyncio.Runner() if request.param == "async" else None
        with SyncClient(url, admin_url=url, runner=runner, **options) as client:

            def get_name(is_admin=False):
                target = client._client._admin() if is_admin else client._client
                return client._runner.run(target.request("GET", "/", b"", {}))

            yield get_name

    return connect


@pytest.mark.parametrize("is_admin", [False, True])
def test_certificate_is_presented(connect, files, is_admin):
    with connect(**files) as get_name:
        assert get_name(is_admin) == b"checkout"


def test_certificate_and_key_can_share_a_file(connect, files, tmp_path):
    combined = tmp_path / "combined.pem"
    combined.write_bytes(files["certificate_file"].read_bytes() + files["key_file"].read_bytes())
    with connect(ca_file=files["ca_file"], certificate_file=str(combined)) as get_name:
        assert get_name() == b"checkout"


@pytest.mark.slow
def test_new_connections_use_a_renewed_certificate(connect, files, authority, tmp_path):
    with connect(**files) as get_name:
        assert get_name() == b"checkout"
        authority.issue(tmp_path / "client", "renewed checkout")
        assert get_name() == b"renewed checkout"


def test_event_loops_share_a_tls_context(url, files):
    with patch.object(ssl, "create_default_context", wraps=ssl.create_default_context) as create:
        client = Client(url, **files)
        for _ in range(2):
            assert asyncio.run(client.request("GET", "/", b"", {})) == b"checkout"
    assert create.call_count == 1


def test_closing_does_not_wait_for_the_server(connect, files, monkeypatch):
    is_closed = threading.Event()
    monkeypatch.setattr(_NameOfCaller, "finish", lambda _: is_closed.wait())
    with connect(**files) as get_name:
        assert get_name() == b"checkout"
    del get_name
    gc.collect()  # a socket that is still open would warn
    is_closed.set()


@pytest.mark.slow
def test_failures_say_which_option_to_check(connect, files, tmp_path):
    stranger = Authority("other CA").issue(tmp_path / "stranger", "stranger")
    untrusted = {**files, "certificate_file": stranger.certificate, "key_file": stranger.key}
    for options, advice in [
        ({}, "pass ca_file"),
        ({"ca_file": files["ca_file"]}, "pass certificate_file"),
        (untrusted, "accepts the client certificate .*stranger"),
    ]:
        with connect(**options) as get_name, pytest.raises(Unreachable, match=advice):
            get_name()


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_unusable_files_are_rejected_immediately(kind, files, authority, tmp_path):
    for changes, reason in [
        ({"ca_file": tmp_path / "missing.pem"}, "can't read .*missing.pem"),
        ({"certificate_file": tmp_path / "missing.pem"}, "can't read .*missing.pem"),
        ({"key_file": authority.issue(tmp_path / "other", "other").key}, "used with the key"),
        ({"key_file": None}, "no private key"),
        ({"certificate_file": None}, "requires certificate_file"),
    ]:
        with pytest.raises(ValueError, match=reason):
            kind("https://127.0.0.1:1", **files | changes)
