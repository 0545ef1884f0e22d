"""How long a webhook that has refused its last request is reported."""

from types import SimpleNamespace
from typing import Any

import pytest

from perdure.core.errors import WebhookRefused
from perdure.engine.tables.ruleset import Webhook
from perdure.node.ingress.webhooks import WEBHOOK_REJECTION_SHOWN_MS, WebhookReceiver


def test_refusal_is_reported_for_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEBHOOK_SECRET", "a long secret of a webhook")
    clock, nothing = SimpleNamespace(now=5), Any
    clock.now_ms = lambda: clock.now
    webhook = Webhook(
        scheme="github",
        digest="sha256",
        encoding="hex",
        secrets=("env:WEBHOOK_SECRET",),
        to="service://Shop/event",
    )
    rules: Any = SimpleNamespace(webhooks={"shop": webhook})
    receiver = WebhookReceiver(lambda: rules, nothing, clock, nothing)
    unsigned: Any = SimpleNamespace(target="/perdure/webhooks/shop", headers=[], body=b"{}")
    with pytest.raises(WebhookRefused):
        receiver.receive(unsigned, nothing)
    clock.now += WEBHOOK_REJECTION_SHOWN_MS - 1
    assert receiver.failing().keys() == {"shop"}
    clock.now += 1
    assert receiver.failing() == {}
