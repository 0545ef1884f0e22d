"""`perdure reload --check` finds what `perdure check` finds, but shows nothing that is stored.

The node is real. The worker runs the real checker, but without a separate process.
"""

import asyncio
from collections import Counter
from random import Random

import pytest
from tests.simulation.harness.product.single_node import SingleNode
from tests.support.edited_shop import EDITS, KEPT, load_release

from perdure.admin.problems.checks import reading
from perdure.embed.check.interfaces import find_changes
from perdure.embed.check.server_check import check_server
from perdure.proto.check_exchange import CheckReply
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.inspection.check_route import CheckRoute

pytestmark = pytest.mark.slow

NOTE, PARTS = 'note = state("", name="secret_note")', 'parts = mapping(str, prefix="item:")'
FIRST = {"fields": f"{NOTE}; {PARTS}"}
# Each edit, and the kind of a finding that it causes.
TABLE = [
    ({}, None),
    *((edit, kind) for edit, (kind, _), _ in EDITS),
    ({"fields": f"remark = state(''); {PARTS}"}, "unused state"),
    ({"fields": f"{NOTE}; pieces = mapping(str)"}, "unused state"),
    ({"fields": f"note = state(0, name='secret_note'); {PARTS}"}, "state"),
    ({"fields": f"{NOTE}; {PARTS}; added = state(0)"}, None),
    ({"fields": PARTS}, None),
    ({"item": "str, count: int"}, "interface"),
    ({"item": "str, count: int = 1"}, None),
    ({"item": "int", **KEPT}, None),
    ({"services": "shop"}, "interface"),
]


async def check_from_outside(node, app):
    checker = Checker(app)
    await check_server(checker, node.client()._admin(), program="program")
    lists = [(await node.admin("GET", f"/{name}"))[1][name] for name in ("services", "deployments")]
    findings = checker.findings + [each.to_finding() for each in find_changes(app, *lists)]
    return Counter((each.kind, each.severity, each.unit) for each in findings)


async def check_in_worker(node, trial):
    report = {"state": "sampling"}
    while report["state"] in ("sampling", "checking"):
        _, report = await node.admin("POST", f"/perdure/checks?worker=1//worker-0&trial={trial}")
    assert report["state"] == "done" and "secret" not in str(report) and "item:" not in str(report)
    return Counter((each["kind"], each["severity"], each["unit"]) for each in report["findings"])


def test_both_checks_agree_on_each_edit(tmp_path, monkeypatch):
    node, on_disk = SingleNode(Random(0), 60), {}

    async def respond(_, request):
        checker = Checker(on_disk[request.trial], is_isolated=True)
        if request.survey is not None:
            return CheckReply(survey_findings=checker.review(request.survey))
        return CheckReply(findings=[await checker.add(each) for each in request.items])

    async def main():
        first = load_release(tmp_path / "shop.py", **FIRST)
        await node.start(first["app"])
        try:
            await node.client().send(first["buy"], "secret")
            await node.client().call(first["Cart"]("secret").fill)
            schedule = {"call": "Shop/buy", "input": "secret", "cron": "0 0 1 1 *"}
            await node.admin("PUT", "/perdure/schedules/yearly", schedule)
            await asyncio.sleep(100)
            for number, (edit, kind) in enumerate(TABLE):
                app = load_release(tmp_path / f"shop{number}.py", **FIRST | edit)["app"]
                on_disk[str(number)] = app
                expected = await check_from_outside(node, app)
                assert kind in ([each[0] for each in expected] or [None]), edit
                assert await check_in_worker(node, number) == expected, edit
        finally:
            await node.stop()

    monkeypatch.setattr(reading, "STATE_SAMPLE_COUNT", 10)  # the mapping alone exceeds the sample
    monkeypatch.setattr(CheckRoute, "_explain_off", lambda _: "")
    monkeypatch.setattr(CheckRoute, "_check", respond)
    node.run(main())
