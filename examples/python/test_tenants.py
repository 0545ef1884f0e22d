"""Tests for tenants.py."""

from tenants import answer, ask_model

from perdure.testing import Durable


def test_call_counts_for_its_tenant(durable: Durable) -> None:
    durable.stub(ask_model, "Why? Because.")
    run = durable.run(answer, "acme", "Why?")
    assert run.result == "Why? Because."
    assert run.journal[0] == "call Model/complete"
