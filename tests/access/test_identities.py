"""Callers without an API key at a closed port: tokens, client certificates and trusted proxies."""

from typing import Any, cast

import pytest
from tests.access.sample_keys import KEYS, SHOP, FixedClock

from perdure.access.access_file import parse_access
from perdure.access.authenticator import Authenticator, compile_access
from perdure.access.identities import IdentityRules, read_names
from perdure.access.issuers import Issuers
from perdure.access.permissions import Permission, make_grant
from perdure.access.register import Access, ApiKey, AuthMode, Port
from perdure.admin.api.http.request_recorder import client_address
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import (
    CredentialsMissing,
    CredentialsRefused,
    InvalidConfiguration,
    NoRuleFits,
)
from perdure.web.codec_interface import Headers, RequestHead
from perdure.web.exchange import Exchange, Responder

FILE = """
[issuers.corp]
url = "https://login.example"
audience = "perdure"
[[issuers.corp.rules]]
when = { groups = "shop" }
role = "caller"

[[certificates.rules]]
when = { dns = "shop.internal" }
role = "caller"

[proxy]
user-header = "X-User"
[[proxy.rules]]
when = { groups = "ops" }
role = "operator"
"""


class _Connection:
    def __init__(self, certificate: dict[str, Any] | None) -> None:
        self._certificate = certificate

    def get_extra_info(self, name: str) -> object:
        return self if name == "ssl_object" and self._certificate is not None else None

    def getpeercert(self) -> dict[str, Any] | None:
        return self._certificate


def admit(
    headers: Headers, certificate: dict[str, Any] | None = None, door: AuthMode = AuthMode.CLOSED
) -> Exchange:
    """Returns a request after it has passed the gate."""
    proxy = ApiKey(
        digests=KEYS["shop"].digests, grant=make_grant(permissions=["speak"]), made_by="anonymous"
    )
    access = parse_access(FILE, "access.toml")
    identities = IdentityRules(Issuers(FixedClock(), SystemEntropy()))
    identities.replace(access)
    table = compile_access(Access(keys={"front": proxy}))
    gate = Authenticator(Port.INGRESS, door, lambda: table, FixedClock(), is_local=False)
    gate.identities = identities
    head = RequestHead(1, b"POST", b"/Shop/buy", headers, expects_continue=False)
    exchange = Exchange(cast(Responder, _Connection(certificate)), head)
    gate.admit(exchange)
    return exchange


def test_certificate_identifies_the_caller() -> None:
    certificate = {"subjectAltName": (("DNS", "shop.internal"),)}
    exchange = admit([(b"accept", b"*/*")], certificate)
    assert exchange.caller.name == "certificate/shop.internal"
    assert exchange.headers == [
        (b"accept", b"*/*"),
        (b"x-perdure-caller", b"certificate/shop.internal"),
    ]
    with pytest.raises(NoRuleFits):
        admit([], {"subjectAltName": (("DNS", "other.internal"),)})
    with pytest.raises(CredentialsMissing):
        admit([], {})


def test_proxy_speaks_for_its_user() -> None:
    key = (b"x-perdure-key", SHOP.encode())
    user = [(b"x-user", b"alice"), (b"x-forwarded-groups", b"staff, ops")]
    exchange = admit([key, *user])
    assert exchange.caller.name == "proxy/alice"
    assert exchange.caller.may(Permission.CALL) and not exchange.caller.may(Permission.SPEAK)
    assert exchange.headers == [(b"x-perdure-caller", b"proxy/alice")]
    with pytest.raises(NoRuleFits):
        admit([key, (b"x-user", b"bob")])
    assert admit([key]).caller.name == "key/front"


@pytest.mark.parametrize(
    ("lines", "address"),
    [
        (["10.1.2.3"], "10.1.2.3"),
        (["6.6.6.6, 10.1.2.3"], "10.1.2.3"),  # a client can send the first one itself
        (["6.6.6.6", "10.1.2.3:4567"], "10.1.2.3"),
        (["[2001:db8::1]:4567"], "2001:db8::1"),
        (["2001:db8::1"], "2001:db8::1"),
        (["unknown"], ""),
        ([], ""),
    ],
)
def test_proxy_names_the_address_of_its_user(lines: list[str], address: str) -> None:
    sent = [(b"x-forwarded-for", line.encode()) for line in lines]
    user = [(b"x-user", b"alice"), (b"x-forwarded-groups", b"ops")]
    assert client_address(admit([(b"x-perdure-key", SHOP.encode()), *user, *sent])) == address
    assert client_address(admit(sent, door=AuthMode.OPEN)) == ""


def test_pages_of_other_sites_use_no_session_of_a_browser() -> None:
    site = (b"sec-fetch-site", b"cross-site")
    with pytest.raises(CredentialsMissing):
        admit([site], {"subjectAltName": (("DNS", "shop.internal"),)})
    with pytest.raises(CredentialsRefused, match="another site"):
        user = [(b"x-user", b"alice"), (b"x-forwarded-groups", b"ops")]
        admit([site, (b"x-perdure-key", SHOP.encode()), *user])


def test_user_headers_of_others_count_for_nothing() -> None:
    certificate = {"subjectAltName": (("DNS", "shop.internal"),)}
    exchange = admit([(b"x-user", b"root")], certificate)
    assert exchange.caller.name == "certificate/shop.internal"
    assert [name for name, _ in exchange.headers] == [b"x-perdure-caller"]


def test_token_passes_open_ports_to_the_handler() -> None:
    header = (b"authorization", b"Bearer a.b.c")
    assert admit([header], door=AuthMode.OPEN).headers == [header]
    with pytest.raises(CredentialsRefused, match="token"):
        admit([header])
    with pytest.raises(CredentialsRefused, match="token"):
        admit([(b"x-perdure-key", b"a.b.c")], door=AuthMode.OPEN)


def test_names_of_a_certificate() -> None:
    """The document is that of ``ssl.SSLObject.getpeercert``."""
    certificate = {
        "subject": ((("commonName", "shop"),), (("countryName", "CH"),)),
        "subjectAltName": (
            ("DNS", "shop.internal"),
            ("DNS", "www.internal"),
            ("URI", "spiffe://a/b"),
        ),
    }
    assert read_names(certificate) == {
        "dns": ["shop.internal", "www.internal"],
        "uri": ["spiffe://a/b"],
        "common-name": ["shop"],
    }


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('[issuers.a]\nurl = "http://x.example"\naudience = "p"', "must use https"),
        ('[issuers.a]\nurl = "https://x.example"\naudience = ""', "audience is empty"),
        ('[issuers.a]\nurl = "https://x.example"', "audience"),
        ('[issuers.a]\nurl = "https://x.example"\naudience = "p"\nkey = 1', "unknown field"),
        ("[[certificates.rules]]\nwhen = {}\nrole = 'admin'", "certificates or proxy: rule 1"),
    ],
)
def test_errors_of_the_file_name_the_entry(text: str, words: str) -> None:
    with pytest.raises(InvalidConfiguration, match=words):
        parse_access(text, "access.toml")
