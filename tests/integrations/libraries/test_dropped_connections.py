"""At-most-once steps tell refused connections from dropped ones in libraries of the `dev` group."""

import asyncio
import shutil
import socket
import subprocess
from contextlib import chdir, closing

import curl_cffi
import pg8000.native
import pycurl
import pytest
import redis
from azure.core import PipelineClient
from azure.core.rest import HttpRequest
from redis.backoff import NoBackoff
from tests.support.broken_connections import provoke
from tests.support.polling import wait_for
from tornado.curl_httpclient import CurlAsyncHTTPClient
from tornado.simple_httpclient import SimpleAsyncHTTPClient
from tornado.tcpclient import TCPClient

from perdure.sdk.steps.lost_responses import is_response_lost
from perdure.sdk.steps.once.database import resolve
from perdure.sdk.steps.process_errors import pack_error, unpack_error


def use_azure(port):
    url = f"http://127.0.0.1:{port}"
    with PipelineClient(url, policies=[], use_env_settings=False) as client:
        client.send_request(HttpRequest("POST", url))


def use_pycurl(port, timeout=0):
    with closing(pycurl.Curl()) as curl:
        curl.setopt(pycurl.URL, f"http://127.0.0.1:{port}")
        curl.setopt(pycurl.TIMEOUT_MS, int(timeout * 1000))
        curl.perform_rb()


def use_curl_cffi(port, **options):
    curl_cffi.post(f"http://127.0.0.1:{port}", **options)


def use_async_curl_cffi(port):
    async def post():
        async with curl_cffi.AsyncSession() as session:
            await session.post(f"http://127.0.0.1:{port}")

    asyncio.run(post())


def use_tornado(port, timeout=None, kind=SimpleAsyncHTTPClient):
    async def fetch():
        with closing(kind(force_instance=True)) as client:
            await client.fetch(f"http://127.0.0.1:{port}", request_timeout=timeout)

    asyncio.run(fetch())


def use_tornado_with_curl(port, timeout=None):
    use_tornado(port, timeout, CurlAsyncHTTPClient)


def use_tornado_stream(port):
    async def exchange():
        with closing(await TCPClient().connect("127.0.0.1", port)) as stream:
            await stream.write(b"pay")
            await stream.read_bytes(1)

    asyncio.run(exchange())


def use_pg8000(port):
    pg8000.native.Connection("test", host="127.0.0.1", port=port, ssl_context=False)


def use_redis(port):
    with redis.Redis("127.0.0.1", port, retry=redis.retry.Retry(NoBackoff(), 0)) as client:
        client.incr("payments")


def use_async_redis(port):
    async def increment():
        async with redis.asyncio.from_url(f"redis://127.0.0.1:{port}") as client:
            await client.incr("payments")

    asyncio.run(increment())


CURL_CLIENTS = [use_pycurl, use_curl_cffi, use_tornado_with_curl]
HTTP_CLIENTS = [*CURL_CLIENTS, use_async_curl_cffi, use_azure, use_tornado]
OTHER_CLIENTS = [use_tornado_stream, use_pg8000, use_redis, use_async_redis]


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture
def redis_server(tmp_path):
    """Yields a server's process and its URL."""
    if shutil.which("redis-server") is None:
        pytest.skip("Redis is not installed: apt-get install redis-server")
    command = ["redis-server", "--port", "0", "--unixsocket", "socket", "--logfile", "log"]
    log = tmp_path / "log"
    with subprocess.Popen(command, cwd=tmp_path) as process, chdir(tmp_path):
        try:
            wait_for(lambda: log.exists() and "to accept connections" in log.read_text())
            yield process, "unix://localhost?path=socket"  # an absolute path may be too long
        finally:
            process.kill()


@pytest.mark.parametrize("client", [*HTTP_CLIENTS, *OTHER_CLIENTS])
@pytest.mark.parametrize("ending", ["close", "reset"])
def test_listing_the_class_of_a_refusal_retries_only_refusals(client, ending):
    refusal, drop = provoke(client, "refuse"), provoke(client, ending)
    for safe in (), (type(refusal),), (Exception,):
        assert is_response_lost(drop, safe)
    assert not is_response_lost(refusal, (type(refusal),))


@pytest.mark.parametrize("client", [*HTTP_CLIENTS, *OTHER_CLIENTS])
@pytest.mark.parametrize("ending", ["close", "reset", "refuse"])
def test_error_from_a_child_process_is_recognized(client, ending):
    error = unpack_error(pack_error(provoke(client, ending)))
    assert is_response_lost(error, (Exception,)) == (ending != "refuse")


@pytest.mark.parametrize("client", HTTP_CLIENTS)
def test_truncated_response_is_lost(client):
    assert is_response_lost(provoke(client, "truncate"), (Exception,))


def test_specific_class_can_be_declared_safe():
    safe = (curl_cffi.requests.exceptions.IncompleteRead,)
    assert not is_response_lost(provoke(use_curl_cffi, "truncate"), safe)


@pytest.mark.parametrize("client", CURL_CLIENTS)
def test_curl_timeout_is_lost(client):
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(Exception, match=r"(?i)time") as raised,
    ):
        client(silent.getsockname()[1], timeout=0.01)
    assert is_response_lost(raised.value, (Exception,))


def test_failed_tunnel_loses_nothing():
    def use_tunnel(port):
        with closing(pycurl.Curl()) as curl:
            curl.setopt(pycurl.URL, f"https://127.0.0.1:{port}")
            curl.setopt(pycurl.PROXY, f"http://127.0.0.1:{port}")
            curl.setopt(pycurl.NOPROXY, "")
            curl.perform()

    assert not is_response_lost(provoke(use_tunnel, "close"), (pycurl.error,))


@pytest.mark.parametrize("library", [redis, redis.asyncio], ids=["sync", "async"])
@pytest.mark.parametrize("is_idle", [True, False])
def test_redis_stops_with_a_pooled_connection(redis_server, library, is_idle):
    process, url = redis_server

    async def fail():
        client = library.from_url(url)
        await resolve(client.ping())
        if is_idle:
            process.kill()
            await asyncio.to_thread(process.wait)
        with pytest.raises(redis.ConnectionError) as raised:
            await resolve(client.execute_command("shutdown", "nosave"))
        await resolve(client.connection_pool.disconnect())
        return raised.value

    assert is_response_lost(asyncio.run(fail()), (redis.ConnectionError,)) != is_idle
