"""Findings of `perdure doctor` about keys that are not used."""

from datetime import UTC, datetime, timedelta

from tests.cli.fake_admin_server import FakeAdminServer

from perdure.cli.admin_client import AdminClient
from perdure.cli.operations.diagnostics.api_keys import check_api_keys
from perdure.cli.operations.diagnostics.findings import Level
from perdure.core.clock import SystemClock


def key(name: str, **days: float) -> dict[str, object]:
    """Returns a key whose times are so many days from now."""
    now = datetime.now(UTC)
    times = {field: (now + timedelta(days=after)).isoformat() for field, after in days.items()}
    return {"name": name, "secrets": [{"start": "abcd", "made_at": now.isoformat(), **times}]}


def test_unused_keys_are_found(admin: FakeAdminServer) -> None:
    client = AdminClient(admin.url)
    admin.documents["GET", "/perdure/keys"] = (404, {"message": "an earlier release"})
    assert list(check_api_keys(client, SystemClock())) == []
    keys = [
        key("ever", made_at=-200, last_used_at=-2),
        key("asleep", made_at=-200, last_used_at=-91),
        key("unused", made_at=-91),
        key("new"),
    ]
    admin.documents["GET", "/perdure/keys"] = (200, {"keys": keys})
    asleep, unused = check_api_keys(client, SystemClock())
    client.close()
    assert (asleep.level, asleep.what) == (
        Level.NOTE,
        "API key asleep hasn't been used for 90 days",
    )
    assert unused.advice.endswith("`perdure auth remove unused`")
