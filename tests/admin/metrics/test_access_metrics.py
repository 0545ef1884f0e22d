"""Metrics of exposed ports and refused credentials."""

import pytest
from tests.admin.metrics.metrics_harness import ScenarioRunner, ask

from perdure.access.authenticator import AccessTable, Authenticator
from perdure.access.keys import make_key
from perdure.access.register import Access, AuthMode, Port
from perdure.admin.metrics.collector import collect_access

REFUSED = "perdure_credentials_refused_total"


class FixedClock:
    def now_ms(self) -> int:
        return 0

    def monotonic(self) -> float:
        return 0.0


@pytest.mark.parametrize(
    ("setting", "cluster", "is_local", "is_exposed"),
    [
        (AuthMode.AUTO, AuthMode.AUTO, False, True),
        (AuthMode.AUTO, AuthMode.CLOSED, False, False),
        (AuthMode.AUTO, AuthMode.AUTO, True, False),
        (AuthMode.OPEN, AuthMode.AUTO, False, False),
    ],
)
def test_ports_that_are_open_on_purpose_are_not_exposed(
    setting: AuthMode, cluster: AuthMode, is_local: bool, is_exposed: bool
) -> None:
    table = AccessTable(Access(ingress=cluster))
    gate = Authenticator(Port.INGRESS, setting, lambda: table, FixedClock(), is_local=is_local)
    exposed, _ = collect_access((gate.statistics(),))
    assert (exposed.labels, exposed.value) == (("ingress",), is_exposed)


@pytest.mark.slow
def test_wrong_credentials_are_counted_by_port(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        before = await harness.scrape()
        wrong = {"authorization": f"Bearer {make_key(7)}"}
        urls = (harness.info.ingress_url, harness.info.ingress_url, harness.info.admin_url)
        for url in urls:
            assert (await ask(url, "GET", "/version", headers=wrong)).status == 401
        assert (await ask(harness.info.admin_url, "GET", "/version")).status == 200
        after = await harness.scrape()
        counts = {
            port: after.total(REFUSED, port=port) - before.total(REFUSED, port=port)
            for port in ("ingress", "admin")
        }
        assert counts == {"ingress": 2, "admin": 1}

    runner.run(scenario())
