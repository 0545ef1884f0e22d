"""Checks for unused API keys. Keys that expire soon are reported by the node itself."""

from collections.abc import Iterator
from typing import Any, cast

from perdure.admin.api.http.parameters import parse_time
from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.cli.operations.diagnostics.findings import Finding, Level
from perdure.cli.security.grants import last_use
from perdure.core.clock import Clock

# A key that hasn't been used for this long is reported.
KEY_UNUSED_MS = 90 * 86_400_000


_DAY_MS = 86_400_000


def check_api_keys(client: AdminClient, clock: Clock) -> Iterator[Finding]:
    """Reports API keys that haven't been used recently, except for those in the access file.

    Yields nothing if the node rejects the request to list the keys.
    """
    try:
        keys = cast("list[dict[str, Any]]", client.get("/perdure/keys")["keys"])
    except AdminApiError:
        return  # the caller lacks permission
    for key in keys:
        name, made_at = key["name"], key["secrets"][0]["made_at"]
        used_at = last_use(key) or made_at
        if clock.now_ms() - parse_time(used_at) > KEY_UNUSED_MS and not key.get("is_in_file"):
            what = f"API key {name} hasn't been used for {KEY_UNUSED_MS // _DAY_MS} days"
            advice = f"if it is no longer needed, run `perdure auth remove {name}`"
            yield Finding(Level.NOTE, "access", what, used_at, advice)
