"""A node whose ports are closed, with a key for each role in its access file."""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode

from perdure.access.keys import digest_of, format_digest, make_key
from perdure.access.permissions import Role
from perdure.access.register import AuthMode
from perdure.node.config.enums import MetricsAccess
from perdure.node.config.model import AuthConfig, Config

KEYS = {name: make_key(number) for number, name in enumerate([*Role, "limited", "expired"])}
"""A key for each role; an admin for one service and some keys of its objects; one of the past."""


def bearer(name: str) -> dict[str, str]:
    """Returns the header with a key; none for ``nobody``."""
    return {"authorization": f"Bearer {KEYS[name]}"} if name in KEYS else {}


def access_file() -> str:
    """Returns the text of the access file."""
    lines = []
    for name, key in KEYS.items():
        role = name if name in set(Role) else "admin"
        lines += [
            f"[keys.{name}]",
            f'digest = "{format_digest(digest_of(key))}"',
            f'role = "{role}"',
        ]
    lines.append("expires = 2020-01-01T00:00:00Z")
    lines.insert(lines.index("[keys.limited]") + 1, 'services = ["Keyed"]\nkeys = ["eu-"]')
    return "\n".join(lines)


@pytest.fixture(scope="module")
def closed_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node with closed ports, on which the services of the admin API's tests are registered."""
    folder = tmp_path_factory.mktemp("closed")
    file = folder / "access.toml"
    file.write_text(access_file())

    def configure(config: Config) -> Config:
        return replace(
            config,
            metrics_access=MetricsAccess.CLOSED,
            auth=AuthConfig(access_file=file),
            ingress=replace(config.ingress, access=AuthMode.CLOSED),
            admin=replace(config.admin, access=AuthMode.CLOSED),
        )

    server = RunningNode(folder / "data", configure=configure)
    server.start()
    headers = {"content-type": "application/json", **bearer("admin")}
    response = server.admin("POST", "/deployments", {"uri": server.service}, headers=headers)
    assert response.status == 201, response
    yield server
    server.stop()
