"""Edits of the register `access`."""

import msgspec
import pytest

from perdure.access.keys import digest_of, make_key
from perdure.access.permissions import make_grant
from perdure.access.register import (
    Access,
    ApiKey,
    AuthMode,
    KeyDigest,
    Port,
    add_key,
    expiring_keys,
    remove_key,
    roll_key,
    set_auth_mode,
)
from perdure.core.errors import BadRequest, Conflict, NotFound
from perdure.core.limits import API_KEYS_MAX, METADATA_VALUE_BYTES_MAX


def _digest(secret: int, made_at_ms: int = 0, expires_at_ms: int | None = None) -> KeyDigest:
    return KeyDigest(
        sha256=digest_of(make_key(secret)),
        start="abcd",
        made_at_ms=made_at_ms,
        expires_at_ms=expires_at_ms,
    )


def _key(secret: int = 1, expires_at_ms: int | None = None) -> ApiKey:
    digest = _digest(secret, expires_at_ms=expires_at_ms)
    return ApiKey(digests=(digest,), grant=make_grant("caller"), made_by="key/root")


SHOP = add_key(Access(), "shop", _key())


def test_keys_have_names_of_their_own() -> None:
    with pytest.raises(Conflict, match="shop"):
        add_key(SHOP, "shop", _key(2))
    for name in ("", "a b", "-a", "a/b", "ü", "a" * 65, "a\n"):
        with pytest.raises(BadRequest, match="A-Z"):
            add_key(SHOP, name, _key(2))
    assert list(add_key(SHOP, "ada@example.com", _key(2)).keys) == ["shop", "ada@example.com"]


def test_removed_keys_are_gone() -> None:
    assert remove_key(SHOP, "shop") == Access()
    with pytest.raises(NotFound, match="other"):
        remove_key(SHOP, "other")


def test_a_rolled_key_has_two_secrets_until_the_overlap_ends() -> None:
    rolled = roll_key(SHOP, "shop", _digest(2, 1_000), 500).keys["shop"]
    new, old = rolled.digests
    assert new == rolled.newest == _digest(2, 1_000)
    assert old.expires_at_ms == 1_500
    assert old.is_valid(1_499)
    assert not old.is_valid(1_500)


def test_rolling_extends_no_former_secret() -> None:
    access = add_key(Access(), "shop", _key(1, expires_at_ms=1_200))
    rolled = roll_key(access, "shop", _digest(2, 1_000), 500)
    assert rolled.keys["shop"].digests[1].expires_at_ms == 1_200
    again = roll_key(rolled, "shop", _digest(3, 1_300), 500)
    assert again.keys["shop"].digests == (
        _digest(3, 1_300),
        _digest(2, 1_000, expires_at_ms=1_800),
    )


def test_rolling_without_overlap_ends_all_former_secrets() -> None:
    access = SHOP
    for secret in (2, 3, 4):
        access = roll_key(access, "shop", _digest(secret, 1_000), 10_000)
    with pytest.raises(Conflict, match="without an overlap"):
        roll_key(access, "shop", _digest(5, 1_000), 10_000)
    ended = roll_key(access, "shop", _digest(5, 1_000), 0)
    assert ended.keys["shop"].digests == (_digest(5, 1_000),)


def test_doors_are_set_one_by_one() -> None:
    closed = set_auth_mode(SHOP, Port.ADMIN, AuthMode.CLOSED)
    assert (closed.auth_mode(Port.ADMIN), closed.auth_mode(Port.INGRESS)) == (
        AuthMode.CLOSED,
        AuthMode.AUTO,
    )
    assert closed.keys == SHOP.keys


def test_the_largest_register_fits_into_the_metadata() -> None:
    key = _key(1, expires_at_ms=2**41)
    full = Access(keys={f"a-usual-name-of-a-key-{number}": key for number in range(API_KEYS_MAX)})
    assert len(msgspec.msgpack.encode(full)) < METADATA_VALUE_BYTES_MAX
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(full), type=Access) == full
    with pytest.raises(Conflict, match="2000"):
        add_key(full, "one-more", key)


def test_keys_that_expire_soon_are_found_unless_they_are_short_lived() -> None:
    day_ms = 86_400_000

    def key(made_at: int, expires_at: int | None) -> ApiKey:
        ends_at_ms = expires_at * day_ms if expires_at is not None else None
        digest = KeyDigest(
            sha256=b"", start="", made_at_ms=made_at * day_ms, expires_at_ms=ends_at_ms
        )
        return ApiKey(digests=(digest,), grant=make_grant("viewer"), made_by="")

    keys = {
        "soon": key(0, 95),
        "later": key(0, 200),
        "ended": key(0, 89),
        "browser": key(90, 91),
        "ever": key(0, None),
    }
    assert expiring_keys(Access(keys=keys), 90 * day_ms) == {"soon": 5 * day_ms}
