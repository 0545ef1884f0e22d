"""An HTTP client for an OpenID Connect issuer's discovery, key set and token endpoints."""

import ssl
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self, cast
from urllib.parse import urlencode, urlsplit

from perdure.access.rules import Issuer, check_issuer_url
from perdure.access.tokens import KeySet, read_json, read_key_set
from perdure.core.entropy import Entropy
from perdure.core.limits import MIB
from perdure.web.buffered_response import fetch
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin, StreamFailure
from perdure.web.tls_files import load_authority, read_file

# Maximum size of each of an issuer's documents.
ISSUER_RESPONSE_BYTES_MAX = 1 * MIB


_DISCOVERY = "/.well-known/openid-configuration"
_ACCEPT = (b"accept", b"application/json, application/jwk-set+json")  # Kubernetes uses the latter
_FORM = (b"content-type", b"application/x-www-form-urlencoded")

Document = dict[str, object]


class IssuerClient:
    """A client for one issuer, to be used as a context manager.

    Any request can fail with the following errors.

    Raises:
        OSError, ValueError: The issuer is unreachable, or its response is invalid.
        InvalidConfiguration: A file in the issuer's settings can't be used.
    """

    def __init__(self, issuer: Issuer, entropy: Entropy) -> None:
        self._issuer = issuer
        make_codec = partial(make_client_codec, "auto")
        self._http = HttpClient(make_codec, entropy, make_tls=self._make_tls)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._http.close()

    async def discover(self) -> Document:
        """Fetches the discovery document, and checks that it names the configured issuer."""
        url = self._issuer.url.rstrip("/") + _DISCOVERY
        document = _read_document(await self._request("GET", url))
        if document.get("issuer") != self._issuer.url:
            raise ValueError(
                f"{url} identifies the issuer as {document.get('issuer')!r}: use exactly this "
                "value as the issuer's URL"
            )
        return document

    async def fetch_keys(self) -> KeySet:
        """Fetches the issuer's current public keys."""
        url = self._issuer.jwks_url or str((await self.discover()).get("jwks_uri"))
        return read_key_set(await self._request("GET", url))

    async def redeem(self, url: str, form: dict[str, str], credentials: Headers) -> Document:
        """Exchanges an authorization code for tokens."""
        body = urlencode(form).encode()
        return _read_document(await self._request("POST", url, body, credentials))

    async def _request(
        self,
        method: str,
        url: str,
        body: bytes = b"",
        credentials: Sequence[tuple[bytes, bytes]] = (),
    ) -> bytes:
        check_issuer_url(url)
        parts = urlsplit(url)
        assert parts.hostname is not None
        port = parts.port or (443 if parts.scheme == "https" else 80)
        version = None if parts.scheme == "https" else "HTTP/1.1"
        origin = Origin(parts.scheme, parts.hostname, port, version)
        headers = [_ACCEPT, *credentials]
        token_file = self._issuer.token_file
        if body:
            headers += [_FORM, (b"content-length", str(len(body)).encode())]
        elif token_file is not None:
            headers.append((b"authorization", b"Bearer " + read_file(Path(token_file)).strip()))
        target = f"{parts.path or '/'}{'?' * bool(parts.query)}{parts.query}"
        open_stream = partial(self._http.open, origin, method, target, headers)
        response = await fetch(open_stream, body, ISSUER_RESPONSE_BYTES_MAX)
        if isinstance(response, StreamFailure):
            raise OSError(response.message)
        if response.status != 200:
            raise OSError(f"{url} responded with status {response.status}")
        return response.body

    def _make_tls(self) -> ssl.SSLContext:
        context = ssl.create_default_context()
        if self._issuer.authority_file is not None:
            load_authority(context, Path(self._issuer.authority_file))
        return context


def _read_document(content: bytes) -> Document:
    document = read_json(content)
    if not isinstance(document, dict):
        raise ValueError("the issuer's response is not a JSON object")
    return cast(Document, document)
