"""Lists hide the successful invocations of Django's outbox, but purges don't."""

from collections.abc import Iterator
from contextlib import suppress

import pytest
from tests.cli.terminal import Terminal

from perdure import App, Object, SyncClient, TerminalError, handler, signal
from perdure.embed.engine import Embedded


class Messages(Object, name="DjangoMessage", elsewhere=True):
    @handler
    async def deliver(self) -> None:
        if self.key == "rejected":
            raise TerminalError("the server rejected it")
        if self.key == "stuck":
            await signal("never", bool)


@pytest.fixture
def engine() -> Embedded:
    return Embedded(None, App(Messages), admin="127.0.0.1:0")


@pytest.fixture
def client(engine: Embedded) -> Iterator[SyncClient]:
    with engine as client:
        client.send(Messages("stuck").deliver)
        client.call(Messages("delivered").deliver)
        with suppress(TerminalError):
            client.call(Messages("rejected").deliver)
        yield client


def list_keys(client: SyncClient, **filters: str) -> set[str]:
    return {each.key for each in client.list(**filters)}


def test_only_successes_are_hidden_unless_the_service_is_named(client: SyncClient) -> None:
    assert list_keys(client) == {"rejected", "stuck"}
    assert list_keys(client, service="DjangoMessage") == {"delivered", "rejected", "stuck"}


def test_bulk_purge_includes_hidden_invocations(client: SyncClient) -> None:
    assert client.list(status="succeeded").purge().done == 1
    assert list_keys(client, service="DjangoMessage") == {"rejected", "stuck"}


def test_purge_command_includes_hidden_invocations(
    terminal: Terminal, engine: Embedded, client: SyncClient
) -> None:
    selection = ("--status", "succeeded", "--admin-url", engine.admin_url)
    assert terminal.type("invocations", "list", *selection, "--json").json["invocations"] == []
    terminal.type("invocations", "purge", *selection, "--yes")
    assert list_keys(client, service="DjangoMessage") == {"rejected", "stuck"}
