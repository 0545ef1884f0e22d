"""A restore of an earlier state grants only the access that the latest state grants too."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.access.sample_keys import KEYS, SHOP, UNKNOWN, digest

from perdure.access.register import KEY, Access, AuthMode, roll_key
from perdure.node.snapshots.restore.restored_access import limit_access

EARLIER = Access(keys=KEYS)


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
