"""A restore of an earlier state grants only the access that the latest state grants too."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.access.sample_keys import KEYS, SHOP, UNKNOWN, digest

from perdure.access.identity_sources import (
    CERTIFICATES,
    PROXY,
    add_rule,
    mark_anonymous,
    set_issuer,
    set_proxy,
)
from perdure.access.register import KEY, Access, AuthMode, roll_key
from perdure.access.rules import Issuer, Proxy, RuleText, read_rules
from perdure.node.snapshots.restore.restored_access import limit_access

EARLIER = Access(keys=KEYS)
CORP = Issuer(url="https://login.example.com", audience="perdure")
SOURCES = ["corp", PROXY, CERTIFICATES]


def allow(source, *groups):
    access = Access(issuers={"corp": CORP})
    for rule in read_rules(RuleText(when={"groups": each}, role="admin") for each in groups):
        access = add_rule(access, source, rule)
    return access


def restore(earlier, latest):
    registers = limit_access({KEY: msgspec.msgpack.encode(earlier)}, msgspec.msgpack.encode(latest))
    return msgspec.msgpack.decode(registers[KEY], type=Access)


def test_unchanged_access_is_restored():
    assert restore(EARLIER, EARLIER) == EARLIER


def test_key_must_exist_at_both_times():
    assert restore(EARLIER, Access()).keys == restore(Access(), EARLIER).keys == {}


def test_key_that_has_been_made_again_is_another_key():
    again = replace(KEYS["shop"], digests=(digest(UNKNOWN, None),))
    assert restore(EARLIER, Access(keys={"shop": again})).keys == {}


def test_rotated_secret_expires_as_decided():
    lasting = Access(keys={"shop": replace(KEYS["shop"], digests=(digest(SHOP, None),))})
    rolled = roll_key(lasting, "shop", digest(UNKNOWN, None), overlap_ms=500)
    assert restore(lasting, rolled).keys["shop"].digests == (digest(SHOP, 500),)


@pytest.mark.parametrize("port", ["ingress", "admin"])
@pytest.mark.parametrize("lenient", [AuthMode.OPEN, AuthMode.AUTO])
def test_port_is_closed_if_it_was_at_either_time(port, lenient):
    closed, other = Access(**{port: AuthMode.CLOSED}), Access(**{port: lenient})
    assert restore(closed, other) == restore(other, closed) == closed


@pytest.mark.parametrize("source", SOURCES)
def test_source_keeps_the_rules_that_it_had_at_both_times(source):
    earlier, latest = allow(source, "platform", "interns"), allow(source, "platform", "shop")
    assert restore(earlier, latest) == allow(source, "platform")


@pytest.mark.parametrize("source", SOURCES)
def test_rule_is_anonymous_if_it_was_at_either_time(source):
    confirmed = allow(source, "platform")
    anonymous = mark_anonymous(confirmed, source)
    assert restore(confirmed, anonymous) == restore(anonymous, confirmed) == anonymous


@pytest.mark.parametrize("setting", ["url", "audience", "jwks_url"])
def test_issuer_is_dropped_if_it_accepted_other_tokens(setting):
    earlier = allow("corp", "platform")
    latest = set_issuer(earlier, "corp", replace(CORP, **{setting: "https://other.example.com"}))
    assert restore(earlier, latest).issuers == {}


def test_issuer_only_offers_a_sign_in_that_it_had_at_both_times():
    plain = allow("corp", "platform")
    with_sign_in = set_issuer(plain, "corp", replace(CORP, client_id="perdure-ui"))
    assert restore(plain, with_sign_in) == restore(with_sign_in, plain) == plain


@pytest.mark.parametrize("setting", ["user_header", "groups_header"])
def test_proxy_is_dropped_if_it_trusted_other_headers(setting):
    earlier = allow(PROXY, "platform")
    latest = set_proxy(earlier, Proxy(**{setting: "x-other"}))
    assert restore(earlier, latest).proxy is None
