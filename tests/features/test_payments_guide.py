"""Takes the checkout of docs/python/payments.md through outages, and checks who has paid."""

import json
import re
from collections import Counter
from datetime import timedelta

import httpx
import pytest
from tests.support.guides import find_block
from tests.support.guides import open_guide as open_guide
from tools.repository import ROOT

from perdure import Retry, TerminalError, current_step, step

pytestmark = pytest.mark.slow

LIST = "list --status paused"
DESCRIBE = "describe ID"
RESUME = "resume ID --accept-old-keys"
CANCEL = "cancel ID"
PREVIEW = "retry --since 7d --exclude-error card_declined --dry-run"
RETRY = "retry --since 7d --exclude-error card_declined"
RETRY_IN_DOUBT = "retry --label order=1041 --include unverified"


def select_failures(client):
    return client.list(status="failed", since=timedelta(days=7), exclude_error="card_declined")


# The fixture has no admin port, so each of the page's commands runs as its equivalent in Python.
COMMANDS = {
    LIST: lambda client, _: [each.id for each in client.list(status="paused")],
    DESCRIBE: lambda _, invocation: invocation.describe(),
    RESUME: lambda _, invocation: invocation.resume(accept_old_keys=True),
    CANCEL: lambda _, invocation: invocation.cancel(),
    PREVIEW: lambda client, _: select_failures(client).retry(dry_run=True),
    RETRY: lambda client, _: select_failures(client).retry(),
    RETRY_IN_DOUBT: lambda client, _: client.list(status="failed", labels={"order": "1041"}).retry(
        include="unverified"
    ),
}


class Provider:
    """Keeps a ledger, and remembers each idempotency key for a day."""

    def __init__(self, durable):
        self._durable = durable
        self._first_uses = {}
        self.ledger = []  # (order, cents), where a refund is negative
        self.charges = {}  # the ledger's entries that haven't been refunded, by ID
        self.is_down = False
        self.crashes_after = None  # the path whose next request takes effect without a response
        self.refuses = lambda path, body: False

    def __call__(self, request):
        if self.is_down:
            raise httpx.ConnectError("connection refused")
        if request.method == "GET":
            order = request.url.params["order"]
            ids = [id for id, charge in self.charges.items() if charge[0] == order]
            return httpx.Response(200, json=[{"id": id} for id in ids])
        path, body = request.url.path, json.loads(request.content)
        if self.refuses(path, body):
            return httpx.Response(402, text="card_declined" if "cents" in body else "no_funds")
        key, now = request.headers["Idempotency-Key"], self._durable.now
        if key not in self._first_uses or now - self._first_uses[key] > timedelta(days=1):
            self._first_uses[key] = now
            self._book(path, body)
        if path == self.crashes_after:
            self.is_down, self.crashes_after = True, None
            raise httpx.ReadTimeout("no response")
        return httpx.Response(200)

    def _book(self, path, body):
        if path == "/charges":
            self.ledger.append((body["order"], body["cents"]))
            self.charges[f"charge-{len(self.ledger)}"] = self.ledger[-1]
        else:
            order, cents = self.charges.pop(body["charge"])
            self.ledger.append((order, -cents))


class Shop:
    """Serves the page's code, with a courier that raises `courier_error` if there is one."""

    def __init__(self, durable, guide):
        self._durable, self.guide = durable, guide
        self.provider, self.shipments, self.courier_error = Provider(durable), Counter(), None

        @step(retry=Retry(tries=2))
        async def ship(order: str) -> None:
            assert current_step().idempotency_key
            if self.courier_error:
                raise self.courier_error
            self.shipments[order] += 1

        transport = httpx.MockTransport(self.provider)
        client = httpx.AsyncClient(transport=transport, base_url="http://provider.test")
        guide.run("async def post", provider=client)
        guide.run("async def checkout", ship=ship, timedelta=timedelta)
        durable.serve(guide.shop)

    def order(self, order):
        """Runs the page's call, without `await` because the fixture's client is synchronous."""
        call = find_block("payments.md", "client.using").removeprefix("await ")
        invocation = eval(call, self.guide.names | {"client": self._durable.client, "order": order})
        self._durable.advance(minutes=1)
        return invocation

    def run(self, command, invocation=None):
        result = COMMANDS[command](self._durable.client, invocation)
        self._durable.advance(minutes=1)
        return result

    def wait_out(self, **outage):
        self._durable.advance(**outage)
        self.provider.is_down = False
        self._durable.advance(minutes=11)

    def payments(self, order):
        return [cents for each, cents in self.provider.ledger if each == order]


@pytest.fixture
def shop(durable, open_guide):
    return Shop(durable, open_guide("payments.md"))


def test_every_command_on_the_page_has_an_equivalent():
    page = (ROOT / "docs/python/payments.md").read_text()
    assert re.findall(r"(?m)^perdure invocations (.*)$", page) == list(COMMANDS)


def test_repeated_request_is_charged_once(shop, durable):
    first = shop.order("tea")
    durable.advance(days=29)
    assert shop.order("tea").id == first.id
    assert (shop.payments("tea"), shop.shipments) == ([990], {"tea": 1})


def test_short_outage_needs_no_operator(shop):
    shop.provider.crashes_after = "/charges"
    shop.order("charged")
    shop.order("uncharged")
    shop.wait_out(hours=3)
    assert shop.provider.ledger == [("charged", 990), ("uncharged", 990)]
    assert shop.shipments == {"charged": 1, "uncharged": 1}


def test_nobody_pays_twice_after_a_long_outage(shop):
    shop.provider.crashes_after = "/charges"
    charged, uncharged = shop.order("charged"), shop.order("uncharged")
    shop.wait_out(days=2)
    assert sorted(shop.run(LIST)) == sorted([charged.id, uncharged.id])
    description = shop.run(DESCRIBE, charged).error
    assert "PY0009" in description and "charge" in description
    assert (shop.provider.ledger, shop.shipments) == ([("charged", 990)], {})

    shop.run(RESUME, uncharged)
    shop.guide.run("if not await find_charge")
    shop.run(RESUME, charged)
    assert shop.provider.ledger == [("charged", 990), ("uncharged", 990)]
    assert shop.shipments == {"charged": 1, "uncharged": 1}


def test_resuming_without_the_check_would_charge_twice(shop):
    shop.provider.crashes_after = "/charges"
    invocation = shop.order("tea")
    shop.wait_out(days=2)
    with pytest.raises(TerminalError, match="--accept-old-keys"):
        invocation.resume()
    shop.run(RESUME, invocation)
    assert shop.payments("tea") == [990, 990]


def test_cancelling_a_paused_order_refunds_any_charge(shop):
    shop.provider.crashes_after = "/charges"
    invocations = [shop.order("charged"), shop.order("uncharged")]
    shop.wait_out(days=2)
    for invocation in invocations:
        shop.run(CANCEL, invocation)
        assert invocation.describe().status == "cancelled"
    assert (shop.provider.ledger, shop.shipments) == ([("charged", 990), ("charged", -990)], {})


def test_refund_pauses_too_and_is_paid_once(shop):
    shop.provider.crashes_after, shop.courier_error = "/refunds", TerminalError("no courier")
    invocation = shop.order("tea")
    shop.wait_out(days=2)
    assert shop.run(LIST) == [invocation.id]
    shop.run(RESUME, invocation)
    assert (invocation.describe().status, shop.payments("tea")) == ("failed", [990, -990])


def test_retry_charges_refunded_orders_again_but_not_declined_ones(shop, durable):
    shop.provider.refuses = lambda path, body: body.get("order") == "stolen"
    shop.courier_error = TerminalError("no courier")
    shop.order("tea")
    shop.order("stolen")
    durable.advance(days=2)
    shop.provider.refuses, shop.courier_error = lambda path, body: False, None
    assert "restarts_saga" in {each.code for each in shop.run(PREVIEW).warnings}
    assert shop.payments("tea") == [990, -990]
    assert [shop.run(RETRY).done for _ in range(2)] == [1, 0]
    assert shop.order("tea").describe().status == "failed"
    assert (shop.payments("tea"), shop.payments("stolen")) == ([990, -990, 990], [])
    assert shop.shipments == {"tea": 1}


@pytest.mark.warns("compensation refund failed")
def test_retry_finishes_a_failed_refund_first(shop):
    shop.provider.refuses = lambda path, body: path == "/refunds"
    shop.courier_error = TerminalError("no courier")
    shop.order("tea")
    shop.provider.refuses, shop.courier_error = lambda path, body: False, None
    shop.run(RETRY)
    assert (shop.payments("tea"), shop.shipments) == ([990, -990, 990], {"tea": 1})


def test_order_in_doubt_is_retried_only_on_request(shop):
    shop.courier_error = ConnectionError("the response was lost")
    shop.order("1041")
    shop.courier_error = None
    assert [each.code for each in shop.run(RETRY).skips] == ["in_doubt"]
    assert (shop.payments("1041"), shop.shipments) == ([990, -990], {})
    shop.run(RETRY_IN_DOUBT)
    assert (shop.payments("1041"), shop.shipments) == ([990, -990, 990], {"1041": 1})
