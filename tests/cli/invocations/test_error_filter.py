"""Selecting invocations by error, and the summary of a dry run, against a real engine."""

import asyncio
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from tests.cli.terminal import Done, Terminal
from tests.support.polling import wait_for

from perdure import App, Client, Service, SyncClient, TerminalError, Workflow, handler
from perdure.cli.invocations.error_summary import Failure, summarize_errors
from perdure.embed.engine import Embedded

Run = Callable[..., Done]
errors: dict[str, str] = {}
reminders = Service("Reminders")


class Invoice(Workflow):
    @handler(labels={"customer": "c-{key}"})
    async def run(self) -> None:
        if self.key in errors:
            raise TerminalError(errors[self.key])


@reminders.handler
async def remind(key: str) -> None:
    with suppress(TerminalError):
        await Invoice(key).run()


@pytest.fixture
def engine() -> Embedded:
    return Embedded(None, App(Invoice, reminders), ingress="127.0.0.1:0", admin="127.0.0.1:0")


@pytest.fixture
def client(engine: Embedded) -> Iterator[SyncClient]:
    """A client of an engine with three failed invoices and a paid one. The causes are fixed."""
    errors.update(a="Ledger 7 is down", b="Ledger 8 is down", c="card declined")
    with engine as client:
        for key in "abcd":
            with suppress(TerminalError):
                client.call(Invoice(key).run)
        errors.clear()
        yield client


@pytest.fixture
def run(terminal: Terminal, engine: Embedded, client: SyncClient) -> Run:
    return lambda *words: terminal.type("invocations", *words, "--admin-url", engine.admin_url)


def _failed_keys(client: SyncClient) -> list[str]:
    wait_for(lambda: [*client.list(status="unfinished")], lambda found: not found)
    return sorted(each.key for each in client.list(status="failed"))


@pytest.mark.slow
def test_commands_select_by_error(run: Run, client: SyncClient) -> None:
    rows = run("list", "--error", "ledger # IS down", "--json").json["invocations"]
    assert sorted(row["key"] for row in rows) == ["a", "b"]
    for command in ("list", "retry"):
        refused = run(command, "--error", " ")
        assert refused.code == 2 and "empty" in refused.err
    assert run("retry", rows[0]["id"], "--error", "card").code == 2
    assert "2 of 2 continued" in run("retry", "--error", "ledger", "--yes").err
    assert _failed_keys(client) == ["c"]


@pytest.mark.slow
def test_clients_select_by_error(engine: Embedded, client: SyncClient) -> None:
    async def list_keys() -> list[str]:
        async with Client(engine.ingress_url, admin_url=engine.admin_url) as remote:
            return [each.key for each in await remote.list(error="DECLINED")]

    assert asyncio.run(list_keys()) == ["c"]
    with pytest.raises(ValueError, match="error is empty"):
        client.list(error="")
    with pytest.raises(ValueError, match="'error' is empty"):
        client.list(status="failed", error=None).retry()
    assert client.list(error="ledger").retry(from_failure=True).done == 2
    assert _failed_keys(client) == ["c"]


@pytest.mark.slow
def test_dry_run_summarizes_by_error_and_prints_only_ids(run: Run, client: SyncClient) -> None:
    ids = sorted(each.id for each in client.list(status="failed"))
    for selection in (["--since", "1h"], ids):
        done = run("retry", *selection, "--dry-run")
        assert sorted(done.out.splitlines()) == ids
        assert "2 with errors like: Ledger " in done.err
        assert "  Invoice/b/run  customer=c-b\n" in done.err
        assert "1 with the error: card declined\n  Invoice/c/run  customer=c-c\n" in done.err
    assert _failed_keys(client) == ["a", "b", "c"]


@pytest.mark.slow
def test_error_filter_skips_handled_failures_and_is_repeated_in_advice(
    run: Run, client: SyncClient
) -> None:
    errors.update(e="bad address", f="no such country")
    for key in errors:
        client.call(remind, key)
    errors.clear()
    done = run("retry", "--error", "bad address", "--dry-run")
    assert (done.out, "Invoice/e" in done.err) == ("", False)
    advice = done.err.rpartition("perdure invocations ")[2].splitlines()[0]
    (id,) = run(*shlex.split(advice)).out.split()
    assert id == next(iter(client.list(key="e"))).id


def test_retry_leaves_out_an_excluded_error(run: Run, client: SyncClient) -> None:
    excluded = ("--exclude-error", "DECLINED", "--exclude-error", "ledger 8")
    (row,) = run("list", "--status", "failed", *excluded, "--json").json["invocations"]
    assert row["key"] == "a"
    assert "1 of 1 continued" in run("retry", *excluded, "--yes").err
    assert _failed_keys(client) == ["b", "c"]
    assert run("retry", "--since", "1h", "--exclude-error", " ").code == 2


def test_client_leaves_out_an_excluded_error(client: SyncClient) -> None:
    assert sorted(each.key for each in client.list(exclude_error="ledger #")) == ["c", "d"]
    assert client.list(status="failed", exclude_error=["declined", "7"]).retry().done == 1
    assert _failed_keys(client) == ["a", "c"]
    with pytest.raises(ValueError, match="only filter"):
        client.list(exclude_error="declined").purge()
    for empty in ("", []):
        with pytest.raises(ValueError, match="empty"):
            client.list(exclude_error=empty)


def test_advice_repeats_the_exclusion(run: Run, client: SyncClient) -> None:
    errors.update(e="bad address")
    client.call(remind, "e")
    done = run("retry", "--exclude-error", "card declined", "--dry-run")
    assert "--include handled --exclude-error 'card declined'" in done.err


def test_encrypted_error_is_never_assumed_not_to_match(run: Run, client: SyncClient) -> None:
    errors.update(e="[encoded Declined at shop.py:12: AAAA]")
    with suppress(TerminalError):
        client.call(Invoice("e").run)
    errors.clear()
    refused = run("retry", "--exclude-error", "no funds", "--yes")
    assert (refused.code != 0, "is encrypted" in refused.err) == (True, True)
    with pytest.raises(TerminalError, match="is encrypted"):
        client.list(status="failed", exclude_error="no funds").retry()
    assert _failed_keys(client) == ["a", "b", "c", "e"]


def test_list_shows_labels_if_there_are_any(run: Run, client: SyncClient) -> None:
    heading, row = run("list", "--key", "c").out.splitlines()
    assert row[heading.index("LABELS") :].startswith("customer=c-c ")
    client.call(remind, "e")
    assert "LABELS" not in run("list", "--service", "Reminders").out


def test_summary_is_bounded_and_names_the_handlers_that_it_omits() -> None:
    common = [Failure(f"A/{n}/run", "A/run", {}, f"order {n} is late") for n in range(100)]
    rare = [Failure("B/pay", "B/pay", {"to": "\x1b[2J"}, "x" * n) for n in range(1, 31)]
    lines = [*summarize_errors([*rare, *common])]
    assert lines[0] == "100 with errors like: order 0 is late"
    assert lines[11] == "  and 90 more"
    assert lines[-1] == "11 with other errors, in B/pay"
    assert "\x1b" not in "".join(lines)
