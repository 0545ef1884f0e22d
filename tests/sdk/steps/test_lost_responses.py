"""What real clients raise when a server refuses a connection, or drops it after a request."""

import asyncio
import smtplib
import socket
import urllib.request
from contextlib import closing

import httpx
import psycopg
import pytest
import requests
from tests.support.broken_connections import provoke

from perdure.sdk.steps.lost_responses import is_response_lost


def use_urllib(port):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}") as response:
        response.read()


def use_requests(port):
    with requests.Session() as session:
        session.trust_env = False
        session.get(f"http://127.0.0.1:{port}")


def use_httpx(port, scheme="http"):
    httpx.get(f"{scheme}://127.0.0.1:{port}", trust_env=False, verify=False)


def use_async_httpx(port):
    async def get():
        async with httpx.AsyncClient(trust_env=False, verify=False) as client:
            await client.get(f"http://127.0.0.1:{port}")

    asyncio.run(get())


def use_smtplib(port):
    with closing(smtplib.SMTP(local_hostname="test")) as client:
        client.sock = socket.create_connection(("127.0.0.1", port))
        client.noop()


def use_psycopg(port):
    psycopg.connect(host="127.0.0.1", port=port, sslmode="disable", gssencmode="disable")


HTTP_CLIENTS = [use_urllib, use_requests, use_httpx, use_async_httpx]


@pytest.mark.parametrize("client", [*HTTP_CLIENTS, use_smtplib, use_psycopg])
@pytest.mark.parametrize("ending", ["close", "reset", "refuse"])
def test_only_a_refusal_is_certain(client, ending):
    assert is_response_lost(provoke(client, ending), ()) == (ending != "refuse")


@pytest.mark.parametrize("client", HTTP_CLIENTS)
def test_truncated_response_is_lost_even_if_it_is_wrapped(client):
    error = RuntimeError("the payment failed")
    error.__cause__ = provoke(client, "truncate")
    assert is_response_lost(error, (Exception,))


def test_reset_during_the_handshake_loses_nothing():
    error = provoke(lambda port: use_httpx(port, "https"), "reset")
    assert isinstance(error, httpx.ConnectError) and not is_response_lost(error, ())
