"""Requests whose tokens are signed with keys that the node has to fetch first."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

import pytest
from tests.access.followed_issuer import Clock, followed, has_tried
from tests.access.oidc_issuer import OidcIssuer, SigningKey
from tests.support.polling import until
from tests.web.loopback import Echo, connect, run

from perdure.access.authenticator import AccessTable, Authenticator
from perdure.access.identities import IdentityRules
from perdure.access.issuers import ISSUER_RETRY_MS, Issuers
from perdure.access.register import Access, AuthMode, Port
from perdure.access.rules import Issuer
from perdure.core.errors import CredentialsRefused, PerdureError
from perdure.core.limits import HELD_BODY_BYTES_MAX
from perdure.web.codec_selection import make_server_codec
from perdure.web.exchange import Exchange
from perdure.web.server import HttpServer


@asynccontextmanager
async def guarded(clock: Clock) -> AsyncGenerator[tuple[Issuers, OidcIssuer, int]]:
    """Yields an issuer, and the port of a server that responds with the body to its callers."""

    def admit(exchange: Exchange) -> None:
        try:
            gate.admit(exchange)
        except PerdureError as error:
            exchange.reject(error.http_status, "refused")

    def on_head(exchange: Exchange) -> None:
        if not gate.hold(exchange, admit):
            admit(exchange)

    gate = Authenticator(Port.INGRESS, AuthMode.CLOSED, AccessTable, clock, is_local=False)
    make_codec = partial(make_server_codec, "auto")
    server = HttpServer(Echo(), make_codec, clock, on_head=on_head)
    async with followed(clock) as (issuers, issuer):
        gate.identities = rules = IdentityRules(issuers)
        rules._access = Access(issuers={"corp": Issuer(url=issuer.url, audience="")})
        try:
            yield issuers, issuer, await server.listen("127.0.0.1", 0)
        finally:
            await server.aclose(0.0)


async def call(port: int, token: str, body: bytes = b"hello", *, pause_s: float = 0) -> bytes:
    """Returns the response to a call whose body comes after a pause."""
    reader, writer = await connect(port)
    head = f"POST / HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\nconnection: close\r\n"
    writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode())
    await asyncio.sleep(pause_s)
    writer.write(body)
    response = await reader.read()
    writer.close()
    return response


def add_key(server: OidcIssuer) -> SigningKey:
    """Makes the issuer sign with a key that nodes don't know."""
    server.keys.append(SigningKey(key_id=f"key-{len(server.keys)}"))
    return server.keys[-1]


@pytest.mark.parametrize("pause_s", [0, 0.1])
def test_first_calls_wait_for_a_new_key(pause_s: float) -> None:
    async def work() -> None:
        clock = Clock()
        async with guarded(clock) as (_, server, port):
            early = await call(port, server.token(groups="shop"), pause_s=pause_s)
            assert early.startswith(b"HTTP/1.1 200") and early.endswith(b"hello")
            clock.added_ms = ISSUER_RETRY_MS
            token = server.token(add_key(server), groups="shop")
            responses = await asyncio.gather(
                *(call(port, token, pause_s=pause_s) for _ in range(9))
            )
            assert all(each.endswith(b"hello") for each in responses)
            assert server.requests.count("/keys") == 2

    run(work)


def test_unknown_keys_cause_one_fetch_in_half_a_minute() -> None:
    async def work() -> None:
        clock = Clock()
        async with guarded(clock) as (issuers, server, port):
            await until(has_tried(issuers))
            clock.added_ms = ISSUER_RETRY_MS
            made_up = [SigningKey(key_id=f"made-up-{number}") for number in range(9)]
            for key in made_up:
                response = await call(port, server.token(key, groups="shop"))
                assert response.startswith(b"HTTP/1.1 503")
            assert server.requests.count("/keys") == 2
            late = clock.now_ms() // 1000 - 3_000
            with pytest.raises(CredentialsRefused, match="doesn't publish the key"):
                issuers.identify(server.token(made_up[0], groups="shop", iat=late))

    run(work)


def test_large_bodies_of_strangers_are_not_kept() -> None:
    async def work() -> None:
        clock = Clock()
        async with guarded(clock) as (issuers, server, port):
            await until(has_tried(issuers))
            clock.added_ms = ISSUER_RETRY_MS
            body = b"x" * (HELD_BODY_BYTES_MAX + 1)
            response = await call(port, server.token(add_key(server), groups="shop"), body)
            assert response.startswith(b"HTTP/1.1 503")

    run(work)


def test_client_that_leaves_while_it_waits_is_forgotten() -> None:
    async def work() -> None:
        clock = Clock()
        async with guarded(clock) as (issuers, server, port):
            _, writer = await connect(port)
            token = server.token(groups="shop")
            writer.write(
                f"GET / HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n".encode()
            )
            writer.close()
            await until(has_tried(issuers))
            assert (await call(port, token)).endswith(b"hello")

    run(work)
