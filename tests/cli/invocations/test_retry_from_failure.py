"""``perdure invocations retry`` after an outage, against a real engine."""

import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from typing import Any
from urllib.request import urlopen

import pytest
from tests.cli.pseudo_terminal import type_at_terminal
from tests.cli.terminal import Done, Terminal
from tests.support.polling import wait_for

from perdure import App, Saga, Service, SyncClient, TerminalError, current_step, signal, step
from perdure.admin.api.dashboard import failure_counts
from perdure.embed.engine import Embedded

pytestmark = pytest.mark.slow

billing = Service("Billing")
charges: list[str] = []
mail_keys: list[str] = []
outages: set[str] = set()


@step
async def charge() -> None:
    charges.append(current_step().idempotency_key)


@step
async def refund() -> None:
    charges.clear()


@step
async def mail() -> None:
    mail_keys.append(current_step().idempotency_key)
    if "mail" in outages:
        raise TerminalError("the mail server is down")


@billing.handler
async def send_receipt() -> None:
    await mail()


@billing.handler
async def invoice() -> None:
    await charge()
    await send_receipt()


@billing.handler
async def invoice_or_refund() -> None:
    await charge()
    try:
        await mail()
    except TerminalError:
        await refund()
        raise


@billing.handler
async def ignore_failed_receipt() -> None:
    with pytest.raises(TerminalError):
        await send_receipt()


@billing.handler
async def invoice_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(refund)
        await charge()
        await mail()


@billing.handler(deadline=3600)
async def invoice_today() -> None:
    await charge()


@billing.handler
async def renew() -> None:
    await invoice_in_saga()


@billing.handler
async def pay_late() -> None:
    await signal("paid", bool)
    await send_receipt()


@billing.handler
async def remind() -> None:
    await mail()
    await signal("paid", bool)


@billing.handler
async def await_payment() -> None:
    await signal("paid", bool)


class Operator:
    """Runs commands against an engine whose mail server can fail."""

    def __init__(self, terminal: Terminal, client: SyncClient, admin_url: str) -> None:
        self.terminal, self.client, self.admin_url = terminal, client, admin_url

    def retry(self, *words: str, answer: str = "") -> Done:
        words = ("invocations", "retry", *words, "--admin-url", self.admin_url)
        return self.terminal.type(*words, answer=answer)

    def describe(self, id: str, *words: str) -> Done:
        words = ("invocations", "describe", id, *words, "--admin-url", self.admin_url)
        return self.terminal.type(*words)

    def get(self, path: str) -> Any:
        with urlopen(f"{self.admin_url}/perdure/{path}") as response:
            return json.load(response)

    def take_next_step(self, id: str) -> Done:
        """Runs the last command that ``describe`` suggests."""
        shown = self.describe(id).out
        *_, command = re.findall(r"^(?:next|then) +perdure (.*)$", shown, re.MULTILINE)
        return self.terminal.type(*shlex.split(command), "--admin-url", self.admin_url)

    def follow_advice(self, done: Done) -> Done:
        """Runs the last command that ``done`` suggested."""
        command = done.err.rpartition("perdure invocations retry ")[2].splitlines()[0]
        return self.terminal.type("invocations", "retry", *shlex.split(command), answer="y\n")

    def run_during_outage(self, handler: Callable) -> str:
        outages.add("mail")
        id = self.client.send(handler).id
        self.wait_until_idle()
        outages.clear()
        return id

    def wait_until_idle(self) -> None:
        wait_for(lambda: [*self.client.list(status="unfinished")], lambda found: not found)

    def count_paid_invoices(self) -> int:
        self.wait_until_idle()
        return len([*self.client.list(handler=invoice, status="succeeded")])


@pytest.fixture
def operator(terminal: Terminal) -> Iterator[Operator]:
    charges.clear()
    mail_keys.clear()
    engine = Embedded(None, App(billing), ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine as client:
        yield Operator(terminal, client, engine.admin_url)


@pytest.mark.parametrize("options", [(), ("--from-failure",)])
def test_continuing_keeps_the_charge_and_the_key_of_the_failed_step(
    operator: Operator, options: tuple[str, ...]
) -> None:
    operator.run_during_outage(invoice)
    done = operator.retry(*options, "--since", "1h", answer="y\n")
    assert "Continue up to 2 invocations from their failure?" in done.err
    assert (done.code, "1 of 2 continued, along with 1 failed call\n" in done.err) == (0, True)
    assert (operator.count_paid_invoices(), len(charges)) == (1, 1)
    assert mail_keys == [mail_keys[0]] * 2
    again = operator.retry("--since", "1h", "--yes", "--json").json
    assert (again["succeeded"], again["callees"]) == ([], 0)


def test_client_continues_by_default(operator: Operator) -> None:
    operator.run_during_outage(invoice)
    assert operator.client.list(status="failed").retry().callees == 1
    assert (operator.count_paid_invoices(), len(charges)) == (1, 1)


def test_next_step_of_describe_continues_a_failure(operator: Operator) -> None:
    id = operator.run_during_outage(invoice)
    assert "invocations retry" not in operator.describe(id, "--json").out
    assert "perdure invocations inspect" in operator.describe(id).out  # the call that failed
    assert "1 of 1 continued" in operator.take_next_step(id).err
    assert (operator.count_paid_invoices(), len(charges)) == (1, 1)
    shown = operator.describe(id).out
    assert re.search(r"^status +succeeded$", shown, re.MULTILINE) and "\nnext " not in shown


def test_describe_and_watch_show_the_first_failure(operator: Operator) -> None:
    id = operator.run_during_outage(send_receipt)
    failed_at = operator.describe(id, "--json").json["completed_at"]
    operator.retry(id)
    watched = operator.terminal.type("invocations", "watch", id, "--admin-url", operator.admin_url)
    failure = r".? \[500\] .*the mail server is down"
    assert re.search(f"continued, first failed at {failed_at}{failure}", watched.out)
    shown = operator.describe(id).out
    assert re.search(f"^first failure +{failed_at}{failure}", shown, re.MULTILINE)
    assert "\ncontinued at " in shown


@pytest.mark.parametrize("handler", [invoice_in_saga, renew])
def test_saga_that_runs_again_is_announced(operator: Operator, handler: Callable) -> None:
    id = operator.run_during_outage(handler)
    for words in (("--dry-run",), ()):
        done = operator.retry(id, *words)
        assert (done.code, done.err.count("a saga's block runs again")) == (0, 1)


def test_retry_by_id_warns_and_asks_on_a_terminal(operator: Operator) -> None:
    id = operator.run_during_outage(invoice_in_saga)
    command = ("invocations", "retry", id, "--admin-url", operator.admin_url)
    code, screen = type_at_terminal(*command, answer="n")
    assert screen.index("a saga's block runs again") < screen.index("Continue 1 invocation")
    assert code != 0 and "rerun_as" not in operator.get(f"invocations/{id}")
    code, screen = type_at_terminal(*command, answer="y")
    assert (code, screen.count("a saga's block runs again")) == (0, 1)
    assert "1 of 1 continued" in screen


@pytest.mark.parametrize(
    ("handler", "words", "redirections"),
    [
        (send_receipt, (), {}),
        (invoice_in_saga, ("--yes",), {}),
        (invoice_in_saga, (), {"stdin": subprocess.DEVNULL}),
        (invoice_in_saga, (), {"stderr": subprocess.DEVNULL}),
    ],
    ids=["no warning", "yes", "no keyboard", "no screen"],
)
def test_retry_by_id_does_not_ask_otherwise(
    operator: Operator, handler: Callable, words: tuple[str, ...], redirections: dict[str, int]
) -> None:
    id = operator.run_during_outage(handler)
    command = ("invocations", "retry", id, "--admin-url", operator.admin_url)
    assert type_at_terminal(*command, *words, answer="n", **redirections)[0] == 0
    operator.wait_until_idle()
    assert [*operator.client.list(handler=handler, status="succeeded")]


def test_rerun_shows_the_warnings_of_the_node_first(operator: Operator) -> None:
    id = operator.run_during_outage(invoice_today)
    command = ("invocations", "rerun", id, "--admin-url", operator.admin_url)
    code, screen = type_at_terminal(*command, answer="n")
    assert screen.index("had a deadline") < screen.index("anyway?")
    assert code != 0 and "rerun_as" not in operator.get(f"invocations/{id}")
    done = operator.terminal.type(*command)
    assert (done.code, done.err.count("had a deadline")) == (0, 1)


def test_second_rerun_asks_only_on_a_terminal(operator: Operator) -> None:
    id = operator.run_during_outage(invoice)
    command = ("invocations", "rerun", id, "--admin-url", operator.admin_url)
    assert type_at_terminal(*command, answer="n")[0] == 0
    code, screen = type_at_terminal(*command, answer="n")
    assert screen.index("was already rerun") < screen.index("anyway?")
    assert code != 0 and operator.count_paid_invoices() == 1
    assert type_at_terminal(*command, "--yes", answer="n")[0] == 0
    done = operator.terminal.type(*command)
    assert (done.code, done.err.count("warning:"), operator.count_paid_invoices()) == (0, 1, 3)


def test_describe_follows_a_saga_to_its_new_id(operator: Operator) -> None:
    id = operator.run_during_outage(invoice_in_saga)
    assert "(dry run)" in operator.take_next_step(id).err  # A step has used its key.
    operator.terminal.type("invocations", "retry", id, "--admin-url", operator.admin_url)
    operator.wait_until_idle()
    assert re.search(r"^status +succeeded$", operator.take_next_step(id).out, re.MULTILINE)


def test_overview_measures_age_from_when_an_invocation_continued(operator: Operator) -> None:
    id = operator.run_during_outage(remind)
    operator.retry(id)
    ages = wait_for(
        lambda: [
            each["oldest_at"] for each in operator.get("overview")["statuses"] if each["count"]
        ]
    )
    assert ages == [operator.describe(id, "--json").json["continued_at"]]


def test_overview_finds_callers_that_are_too_old_to_be_listed(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_counts, "OVERVIEW_FAILURES_MAX", 100)
    outages.add("mail")
    operator.client.send(pay_late)
    for _ in range(100):
        operator.client.send(send_receipt)
    (waiting,) = operator.client.list(handler=pay_late)
    operator.client.list(handler=pay_late).signal("paid", True)
    operator.wait_until_idle()
    outages.clear()
    failed = wait_for(lambda: operator.get("overview/failed"), lambda it: not it["is_counting"])
    groups = failed["groups"]
    assert [(each["handler"], each["count"]) for each in groups] == [
        ("send_receipt", 99),
        ("pay_late", 1),
    ]
    assert (groups[1]["example"], len(groups[1]["calls"])) == (waiting.id, 1)


def test_overview_counts_a_call_whose_failure_was_handled(operator: Operator) -> None:
    operator.run_during_outage(ignore_failed_receipt)
    (group,) = operator.get("overview/failed")["groups"]
    assert (group["handler"], group["count"], group["calls"]) == ("send_receipt", 1, [])


def test_next_step_of_describe_only_previews_a_call(operator: Operator) -> None:
    operator.run_during_outage(ignore_failed_receipt)
    (call,) = operator.client.list(handler=send_receipt)
    assert "its caller received the failure" in operator.take_next_step(call.id).err
    operator.wait_until_idle()
    assert len(mail_keys) == 1


def test_describe_suggests_no_retry_of_a_cancelled_invocation(operator: Operator) -> None:
    waiting = operator.client.send(await_payment)
    wait_for(lambda: waiting.describe().reason, lambda text: "paid" in text)
    waiting.cancel()
    operator.wait_until_idle()
    shown = operator.describe(waiting.id).out
    assert "cancelled" in shown and "invocations retry" not in shown


def test_preview_counts_the_calls_and_starts_nothing(operator: Operator) -> None:
    id = operator.run_during_outage(invoice)
    done = operator.retry(id, "--dry-run")
    assert done.out.split() == [id]
    assert done.err.endswith("1 of 1 would be continued, along with 1 failed call (dry run)\n")
    report = operator.retry(id, "--dry-run", "--json").json
    assert (report["selected"], report["from_failure"], report["callees"]) == ([id], True, 1)
    assert (operator.count_paid_invoices(), len(mail_keys)) == (0, 1)


def test_starting_over_says_what_it_repeats(operator: Operator) -> None:
    operator.run_during_outage(invoice)
    for words in (("--dry-run",), ()):
        done = operator.retry("--start-over", "--since", "1h", *words, answer="y\n")
        assert "completed steps again, with new idempotency keys" in done.err
        assert "leave out --start-over" in done.err
    assert (operator.count_paid_invoices(), len(set(charges))) == (1, 2)


def test_starting_over_by_id_says_what_it_repeats(operator: Operator) -> None:
    done = operator.retry(operator.run_during_outage(invoice), "--start-over")
    assert "1 of 1 started" in done.err and "completed steps again" in done.err


@pytest.mark.parametrize("options", [(), ("--start-over",)])
def test_warnings_precede_the_question(operator: Operator, options: tuple[str, ...]) -> None:
    operator.run_during_outage(ignore_failed_receipt)
    done = operator.retry("--handler", "send_receipt", *options, answer="n\n")
    assert "its caller received the failure" in done.err.partition("[y/N]")[0]
    operator.wait_until_idle()
    assert len(mail_keys) == 1


def test_work_after_the_failure_is_skipped_with_advice(operator: Operator) -> None:
    id = operator.run_during_outage(invoice_or_refund)
    done = operator.retry(id)
    assert "0 of 1 continued" in done.err and "rerun --from-step" in done.err
    assert f"\n  {id}  Billing/" in done.err and "--include" not in done.err
    operator.wait_until_idle()
    assert (charges, len(mail_keys)) == ([], 1)


def test_advice_to_retry_the_caller_continues_it(operator: Operator) -> None:
    operator.run_during_outage(invoice)
    done = operator.retry("--handler", "send_receipt", "--yes")
    assert "1 of 1 continued" in operator.follow_advice(done).err
    assert (operator.count_paid_invoices(), len(charges)) == (1, 1)


def test_advice_to_retry_the_caller_starts_it_over_if_asked(operator: Operator) -> None:
    operator.run_during_outage(invoice)
    done = operator.retry("--start-over", "--handler", "send_receipt", "--yes")
    assert "1 of 1 started" in operator.follow_advice(done).err
    assert (operator.count_paid_invoices(), len(set(charges))) == (1, 2)


def test_advice_to_include_an_invocation_continues_it(operator: Operator) -> None:
    operator.run_during_outage(ignore_failed_receipt)
    done = operator.retry("--since", "1h", "--yes")
    assert "1 of 1 continued" in operator.follow_advice(done).err
    operator.wait_until_idle()
    assert mail_keys == [mail_keys[0]] * 2


def test_failure_during_the_confirmation_is_left_out(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    previewed = operator.run_during_outage(invoice)
    monkeypatch.setattr("click.confirm", lambda *_, **__: operator.run_during_outage(invoice))
    report = operator.retry("--handler", "invoice", "--json").json
    assert [each["old_invocation_id"] for each in report["succeeded"]] == [previewed]
    assert (operator.count_paid_invoices(), len(charges)) == (1, 2)
