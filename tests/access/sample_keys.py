"""A valid, an expired and an unknown API key, and the clock that they are checked against."""

from perdure.access.keys import digest_of, make_key
from perdure.access.permissions import make_grant
from perdure.access.register import ApiKey, KeyDigest

SHOP, OLD, UNKNOWN = make_key(1), make_key(2), make_key(3)


class FixedClock:
    def now_ms(self) -> int:
        return 1_000

    def monotonic(self) -> float:
        return 1.0


def digest(key: str, expires_at_ms: int | None) -> KeyDigest:
    return KeyDigest(sha256=digest_of(key), start="", made_at_ms=0, expires_at_ms=expires_at_ms)


KEYS = {
    "shop": ApiKey(
        digests=(digest(SHOP, 1_001), digest(OLD, 1_000)),
        grant=make_grant("caller"),
        made_by="anonymous",
    )
}
