"""An issuer of tokens on loopback: a discovery document, public keys, and signed tokens."""

import asyncio
import base64
import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from threading import Thread
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlencode

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import get_default_algorithms

from perdure.core.clock import SystemClock
from perdure.web.codec_selection import make_server_codec
from perdure.web.exchange import Exchange
from perdure.web.server import HttpServer

AUDIENCE = "perdure"
_KIB = 1024


class SigningKey:
    """A private key with its public form (JWK)."""

    def __init__(self, algorithm: str = "ES256", key_id: str = "first") -> None:
        self.algorithm, self.key_id = algorithm, key_id
        self.private: Any
        if algorithm in ("RS256", "PS256"):
            self.private = rsa.generate_private_key(65537, 2048)
        elif algorithm == "EdDSA":
            self.private = ed25519.Ed25519PrivateKey.generate()
        else:
            self.private = ec.generate_private_key(
                ec.SECP384R1() if algorithm == "ES384" else ec.SECP256R1()
            )

    @property
    def public(self) -> dict[str, Any]:
        made: Any = get_default_algorithms()[self.algorithm]
        found: dict[str, Any] = json.loads(made.to_jwk(self.private.public_key()))
        return {**found, "kid": self.key_id, "use": "sig"}

    def sign(self, claims: dict[str, Any], **headers: Any) -> str:
        found = {"kid": self.key_id, **headers}
        known = {name: value for name, value in found.items() if value is not None}
        return jwt.encode(claims, self.private, self.algorithm, known)


class OidcIssuer:
    """Serves the documents of an issuer. ``mode``: ``down``, ``endless``, or "" if it works."""

    def __init__(self, *keys: SigningKey) -> None:
        self.keys = list(keys)
        self.mode = ""
        self.url = ""
        self.requests = list[str]()
        self.authorization: bytes | None = None
        self.asked = dict[str, str]()  # by the last browser that came to sign in
        self.user: dict[str, Any] = {}  # the claims of users who sign in
        self.secret: str | None = None  # of the client
        self.secret_methods: list[str] | None = None
        self.body_bytes_max = _KIB
        self._server = HttpServer(self, partial(make_server_codec, "auto"), SystemClock())

    async def start(self) -> None:
        self.url = f"http://127.0.0.1:{await self._server.listen('127.0.0.1', 0)}"

    async def stop(self) -> None:
        await self._server.aclose(0.0)

    def token(self, key: SigningKey | None = None, **claims: Any) -> str:
        """Returns a token of this issuer, which is valid for an hour unless ``claims`` differ."""
        now_s = SystemClock().now_ms() // 1000
        usual = {
            "iss": self.url,
            "aud": AUDIENCE,
            "sub": "alice",
            "iat": now_s,
            "exp": now_s + 3600,
        }
        changed = {name: value for name, value in {**usual, **claims}.items() if value is not None}
        return (key or self.keys[0]).sign(changed)

    def on_exchange(self, exchange: Exchange) -> None:
        self.requests.append(exchange.target)
        self.authorization = exchange.header(b"authorization")
        if self.mode == "down":
            exchange.respond(503, [])
        elif exchange.target.startswith("/authorize?"):
            self._authorize(exchange)
        elif exchange.target == "/token":
            self._redeem(exchange)
        elif self.mode == "endless":
            exchange.begin(200, [])
            exchange.on_writable = partial(_write_much, exchange)
            _write_much(exchange)
        elif exchange.target == "/.well-known/openid-configuration":
            paths = {"jwks_uri": "keys", "authorization_endpoint": "authorize"}
            document: dict[str, Any] = {name: f"{self.url}/{path}" for name, path in paths.items()}
            document |= {"issuer": self.url, "token_endpoint": f"{self.url}/token"}
            if self.secret_methods is not None:
                document["token_endpoint_auth_methods_supported"] = self.secret_methods
            exchange.respond(200, [], json.dumps(document).encode())
        elif b"application/jwk-set+json" not in (exchange.header(b"accept") or b""):
            exchange.respond(406, [])  # as Kubernetes does
        else:
            document = {"keys": [key.public for key in self.keys]}
            exchange.respond(200, [], json.dumps(document).encode())

    def _authorize(self, exchange: Exchange) -> None:
        """Signs the user in at once, and sends the browser back with a code."""
        self.asked = dict(parse_qsl(exchange.target.partition("?")[2]))
        back = urlencode({"code": "the-code", "state": self.asked["state"]})
        location = f"{self.asked['redirect_uri']}?{back}"
        exchange.respond(302, [(b"location", location.encode())])

    def _redeem(self, exchange: Exchange) -> None:
        """Exchanges the code for a token, if the client is the one that has begun."""
        form = dict(parse_qsl(exchange.body.decode()))
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
        client_id = self._authenticate(form, exchange.header(b"authorization"))
        assert form["code"] == "the-code" and challenge == self.asked["code_challenge"]
        assert form["redirect_uri"] == self.asked["redirect_uri"]
        assert client_id == self.asked["client_id"]
        claims = {"aud": client_id, "nonce": self.asked["nonce"], **self.user}
        exchange.respond(200, [], json.dumps({"id_token": self.token(**claims)}).encode())

    def _authenticate(self, form: dict[str, str], header: bytes | None) -> str:
        """Returns the id of the client, whose secret comes in one way only."""
        if header is None:
            assert form.get("client_secret") == self.secret
            assert self.secret is None or "client_secret_post" in (self.secret_methods or ())
            return form["client_id"]
        pair = base64.b64decode(header.removeprefix(b"Basic ")).decode().split(":")
        client_id, secret = map(unquote_plus, pair)
        assert secret == self.secret and "client_secret" not in form
        return client_id

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        exchange.respond(413, [])


@contextmanager
def issuer_in_thread(*keys: SigningKey) -> Iterator[OidcIssuer]:
    """Serves an issuer on an event loop of its own, for tests without one."""
    loop = asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever, name="issuer")
    thread.start()
    issuer = OidcIssuer(*keys)
    asyncio.run_coroutine_threadsafe(issuer.start(), loop).result()
    try:
        yield issuer
    finally:
        asyncio.run_coroutine_threadsafe(issuer.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def _write_much(exchange: Exchange) -> None:
    while exchange.is_writable:
        exchange.write(bytes(64 * _KIB))
