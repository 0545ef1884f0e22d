"""A caller's argument isn't dropped if the handler has another name for it."""

from datetime import timedelta

import pytest
from tests.support.renamed_arguments import (
    RENAME,
    OldAccount,
    SavingsAccount,
    accounts,
    clean_up,
    extended,
    kept,
    lone,
    new_kept,
    relay,
)

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Schedule,
    TerminalError,
)

KEY = AesGcmCodec({"k": bytes(32)})


@pytest.fixture(params=[None, KEY], ids=["plain", "encrypted"])
def client(request, durable):
    durable.serve(App(accounts, SavingsAccount, codec=request.param))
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
