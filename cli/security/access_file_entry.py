"""Generates API keys without contacting a node, for ``perdure auth create --offline``.

Each key comes with an entry to paste into the access file, the TOML file from which nodes load
statically configured credentials.
"""

import json
from datetime import UTC, datetime

import msgspec

from perdure.access.keys import SECRET_BITS, digest_of, format_digest, make_key
from perdure.access.permissions import Grant
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.secret import Secret


def make_entry(name: str, grant: Grant, lifetime_ms: int | None) -> tuple[str, Secret[str]]:
    """Generates an API key, and returns its access file entry and the key itself.

    The entry is a TOML table that holds the key's digest and permissions.
    """
    key = make_key(SystemEntropy().bits(SECRET_BITS))
    fields = {"digest": format_digest(digest_of(key)), **msgspec.to_builtins(grant)}
    lines = [f"{field} = {_toml(value)}" for field, value in fields.items()]
    if lifetime_ms is not None:
        ends_at = datetime.fromtimestamp((SystemClock().now_ms() + lifetime_ms) // 1000, UTC)
        lines.append(f"expires = {ends_at.isoformat()}")
    return "\n".join((f"[keys.{_toml(name)}]", *lines)), Secret(key)


def _toml(value: object) -> str:
    """Formats a string or a list of strings as TOML, which shares JSON's syntax for both."""
    return json.dumps(value, ensure_ascii=False)
