"""A caller's argument isn't dropped if the handler has another name for it."""

from datetime import timedelta

import pytest

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Object,
    Schedule,
    Service,
    TerminalError,
    handler,
)

RENAME = "passes dry_run, but the handler has preview instead"
KEY = AesGcmCodec({"k": bytes(32)})

# The callers' declarations, from before the deploy.
before = Service("Accounts", elsewhere=True)


@before.handler(name="clean_up")
async def clean_up(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="kept")
async def kept(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="extended")
async def extended(days: int, dry_run: bool = False) -> str: ...


@before.handler(name="lone")
async def lone(dry_run: bool = False) -> str: ...


class OldAccount(Object, name="Account", elsewhere=True):
    @handler
    async def close(self, days: int, dry_run: bool) -> str: ...


# The deployed code.
accounts = Service("Accounts")


@accounts.handler(name="clean_up")
async def new_clean_up(days: int, preview: bool = False) -> str:
    return "listed" if preview else "deleted"


@accounts.handler(name="kept")
async def new_kept(days: int, preview: bool = False) -> str:
    return f"preview={preview}"


@new_kept.previous
async def kept_v1(days: int, dry_run: bool = False) -> str:
    return f"dry_run={dry_run}"


@accounts.handler(name="extended")
async def new_extended(days: int, dry_run: bool = False, limit: int = 5) -> str:
    return f"{dry_run} {limit}"


@accounts.handler(name="lone")
async def new_lone(preview: bool = False) -> str:
    return f"preview={preview}"


class Account(Object):
    @handler
    async def close(self, days: int, preview: bool = False) -> str:
        return "listed" if preview else "deleted"


@accounts.handler
async def relay(is_send: bool, key: str) -> str:
    target = OldAccount(key).close if key else clean_up
    return await (target.send(90, True).result() if is_send else target(90, True))


@pytest.fixture(params=[None, KEY], ids=["plain", "encrypted"])
def client(request, durable):
    durable.serve(App(accounts, Account, codec=request.param))
    return durable.client


@pytest.mark.parametrize("target", [clean_up, OldAccount("a").close], ids=["service", "object"])
@pytest.mark.parametrize(
    "run",
    [
        lambda client, target: client.call(target, 90, dry_run=True),
        lambda client, target: client.send(target, 90, True).result(),
    ],
    ids=["call", "send"],
)
def test_client_is_refused(client, run, target):
    with pytest.raises(TerminalError, match=RENAME) as raised:
        run(client, target)
    assert raised.value.code == 400


def test_bulk_send_is_refused(client):
    (started,) = client.send_many(OldAccount("a").close, [(90, True)])
    with pytest.raises(TerminalError, match=RENAME):
        started.result()


@pytest.mark.parametrize("key", ["", "a"], ids=["service", "object"])
@pytest.mark.parametrize("is_send", [False, True])
def test_handler_is_refused(client, is_send, key):
    with pytest.raises(TerminalError, match=RENAME):
        client.call(relay, is_send, key)


def test_schedule_is_refused(client, durable):
    client.schedules.create("nightly", Schedule(every=timedelta(hours=1)), clean_up, 90, True)
    durable.advance(minutes=90)
    (run,) = client.list()
    with pytest.raises(TerminalError, match=RENAME):
        run.result()


def test_embedded_engine_refuses_the_call():
    with Embedded(None, App(accounts)) as client, pytest.raises(TerminalError, match=RENAME):
        client.call(clean_up, 90, dry_run=True)


def test_previous_definition_takes_the_old_name(client):
    assert client.call(kept, 90, dry_run=True) == "dry_run=True"
    assert client.call(kept, 90) == "preview=False"
    assert client.call(new_kept, 90, preview=True) == "preview=True"


def test_calls_that_lose_nothing_are_served(client):
    assert client.call(clean_up, 90) == "deleted"
    assert client.call(extended, 90, dry_run=True) == "True 5"
    assert client.call(lone, dry_run=True) == "preview=True"
