"""Who is let in by open and closed doors."""

from typing import cast

import pytest
from tests.access.sample_keys import KEYS, OLD, SHOP, UNKNOWN, FixedClock, digest

from perdure.access.authenticator import Authenticator, compile_access
from perdure.access.caller import ANONYMOUS, Caller
from perdure.access.keys import digest_of
from perdure.access.permissions import make_grant
from perdure.access.register import (
    LEGACY_ACCESS,
    Access,
    ApiKey,
    AuthMode,
    Port,
    set_auth_mode,
)
from perdure.access.sessions import Sessions, read, renew
from perdure.core.errors import CredentialsMissing, CredentialsRefused, PerdureError
from perdure.web.codec_interface import Headers, RequestHead
from perdure.web.exchange import Exchange, Responder


class _Connection:
    """A connection without TLS."""

    def get_extra_info(self, name: str) -> object:
        return None


def identify(gate: Authenticator, headers: Headers) -> Caller:
    """Returns the caller of a request with these headers."""
    head = RequestHead(1, b"POST", b"/Shop/buy", headers, expects_continue=False)
    return gate.admit(Exchange(cast(Responder, _Connection()), head))


def _gate(
    port: Port = Port.INGRESS,
    setting: AuthMode = AuthMode.AUTO,
    access: Access | None = None,
    is_local: bool = False,
) -> Authenticator:
    table = compile_access(access or Access(keys=KEYS))
    return Authenticator(port, setting, lambda: table, FixedClock(), is_local=is_local)


@pytest.mark.parametrize(
    ("port", "setting", "register", "is_local", "is_closed"),
    [
        (Port.INGRESS, AuthMode.AUTO, Access(), True, False),
        (Port.INGRESS, AuthMode.AUTO, Access(), False, False),
        (Port.INGRESS, AuthMode.AUTO, Access(closes_ingress=True), True, False),
        (Port.INGRESS, AuthMode.AUTO, Access(closes_ingress=True), False, True),
        (Port.INGRESS, AuthMode.OPEN, Access(closes_ingress=True), False, False),
        (
            Port.INGRESS,
            AuthMode.AUTO,
            Access(ingress=AuthMode.OPEN, closes_ingress=True),
            False,
            False,
        ),
        (Port.ADMIN, AuthMode.AUTO, Access(), True, False),
        (Port.ADMIN, AuthMode.AUTO, Access(), False, True),
        (Port.ADMIN, AuthMode.AUTO, LEGACY_ACCESS, False, False),
        (Port.INGRESS, AuthMode.AUTO, LEGACY_ACCESS, False, False),
        (
            Port.ADMIN,
            AuthMode.AUTO,
            set_auth_mode(Access(), Port.ADMIN, AuthMode.CLOSED),
            True,
            True,
        ),
        (
            Port.ADMIN,
            AuthMode.AUTO,
            set_auth_mode(Access(), Port.ADMIN, AuthMode.OPEN),
            False,
            False,
        ),
        (
            Port.ADMIN,
            AuthMode.OPEN,
            set_auth_mode(Access(), Port.ADMIN, AuthMode.CLOSED),
            False,
            False,
        ),
        (Port.INGRESS, AuthMode.CLOSED, Access(), True, True),
    ],
)
def test_doors(
    port: Port, setting: AuthMode, register: Access, is_local: bool, is_closed: bool
) -> None:
    gate = _gate(port, setting, register, is_local)
    assert gate.is_closed == is_closed
    if is_closed:
        with pytest.raises(CredentialsMissing, match=r"Bearer pdk_"):
            identify(gate, [])
    else:
        assert identify(gate, []) is ANONYMOUS


def test_port_is_exposed_unless_a_setting_or_its_address_says_otherwise() -> None:
    assert _gate().is_exposed
    assert _gate(Port.ADMIN, access=LEGACY_ACCESS).is_exposed
    assert not _gate(Port.ADMIN).is_exposed  # it is closed
    assert not _gate(is_local=True).is_exposed
    assert not _gate(setting=AuthMode.OPEN).is_exposed


@pytest.mark.parametrize("door", [AuthMode.OPEN, AuthMode.CLOSED])
@pytest.mark.parametrize(
    "header",
    [
        (b"authorization", f"Bearer {SHOP}"),
        (b"authorization", f"bearer   {SHOP} "),
        (b"authorization", SHOP),
        (b"x-perdure-key", SHOP),
    ],
)
def test_keys_are_found_where_clients_put_them(door: AuthMode, header: tuple[bytes, str]) -> None:
    caller = identify(_gate(setting=door), [(header[0], header[1].encode())])
    assert caller.name == "key/shop"
    assert caller.permissions == {"call", "complete"}


@pytest.mark.parametrize("door", [AuthMode.OPEN, AuthMode.CLOSED])
@pytest.mark.parametrize(
    ("key", "reason"),
    [
        (OLD, "has expired"),
        (UNKNOWN, "is not recognized"),
        (SHOP[:-3], "has 50 characters, and a complete key has 53"),
        (SHOP + "é", "mistyped"),
        ("pdk_", "incomplete"),
    ],
)
def test_wrong_keys_are_refused_at_open_doors_too(door: AuthMode, key: str, reason: str) -> None:
    with pytest.raises(CredentialsRefused, match=reason):
        identify(_gate(setting=door), [(b"authorization", f"Bearer {key}".encode("latin-1"))])


def test_the_own_header_leaves_authorization_to_the_handler() -> None:
    headers = [(b"authorization", b"Bearer eyJhbGciOi"), (b"x-perdure-key", SHOP.encode())]
    assert identify(_gate(setting=AuthMode.CLOSED), headers).name == "key/shop"


@pytest.mark.parametrize(
    ("value", "named"),
    [
        (b"Basic YTpi", "the scheme 'Basic'"),
        (b"Bearer eyJhbGciOi", "another kind of token"),
        (b"Bearer", "another kind of token"),
        (b"", "needs an API key: "),
    ],
)
def test_other_credentials_pass_open_doors_only(value: bytes, named: str) -> None:
    assert identify(_gate(), [(b"authorization", value)]) is ANONYMOUS
    with pytest.raises(CredentialsMissing, match=named):
        identify(_gate(setting=AuthMode.CLOSED), [(b"authorization", value)])


def test_an_empty_key_is_none() -> None:
    assert identify(_gate(), [(b"x-perdure-key", b" ")]) is ANONYMOUS


def test_refusals_repeat_no_part_of_a_key() -> None:
    for key in (OLD, UNKNOWN, SHOP[:-1]):
        with pytest.raises(PerdureError) as refused:
            identify(_gate(), [(b"x-perdure-key", key.encode())])
        assert key[4:12] not in str(refused.value)


def test_session_of_a_rolled_key_goes_on_with_the_new_secret() -> None:
    """Then the link of a sign-in can end soon, and the session later."""
    digests = (digest(SHOP, 9_000), digest(OLD, 2_000))
    key = ApiKey(digests=digests, grant=make_grant("viewer"), made_by="anonymous")
    table, sessions = compile_access(Access(keys={"browser": key})), renew(Sessions(), 1, 0)
    door, clock = AuthMode.CLOSED, FixedClock()
    gate = Authenticator(
        Port.ADMIN, door, lambda: table, clock, is_local=True, sessions=lambda: sessions
    )
    assert read(gate.sign_in(OLD), sessions, 1_000) == digest_of(SHOP)
