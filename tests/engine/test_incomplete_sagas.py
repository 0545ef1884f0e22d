"""The flag for an incomplete saga follows its invocation through every transition."""

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import upgraded
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.core.ids import format_invocation_id
from perdure.core.limits import SAGA_REPORTS_BYTES_MAX
from perdure.engine.commands.actions import SagaFlagged
from perdure.engine.commands.apply_version import SAGA_FLAGS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.commands.effects import Append, NoteSaga
from perdure.engine.tables.invocations import saga_flag_of
from perdure.proto import runs
from perdure.sdk.protocol import commands


def report(completion=1, text=b"refund"):
    return e.run(completion, runs.SAGA_INCOMPLETE), e.run_result(completion, text)


def reports_of(harness, id):
    harness.check()
    flag = saga_flag_of(harness.row(id))
    return flag and flag.reports


def test_flag_outlasts_its_run_and_expires_with_the_invocation() -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.end(id, *report(1), *report(2), continuation())
    harness.effects(id, e.run(2, "no saga incomplete"), e.run_result(2, b"other"))
    assert reports_of(harness, id) == (b"refund",)
    harness.end(id, *report(3, b"release"), e.output(b""))
    assert reports_of(harness, id) == (b"refund", b"release")
    assert sum(isinstance(each, SagaFlagged) for each in harness.take_actions()) == 2
    harness.advance(2 * e.DAY_MS)
    assert harness.row(id) is None
    harness.check()


def test_report_is_told_apart_from_the_results_of_concurrent_steps() -> None:
    harness = upgraded()
    id = harness.invoke()
    step, result = report(2)
    harness.effects(id, e.run(1), step, e.run(3))
    harness.effects(id, e.run_result(1, b"earlier"), e.run_result(3, b"later"))
    assert reports_of(harness, id) == ()
    harness.effects(id, result)
    assert reports_of(harness, id) == (b"refund",)


@pytest.mark.parametrize("has_saga", [False, True])
def test_abandoned_invocation_is_flagged_if_its_handler_has_opened_a_saga(has_saga: bool) -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.effects(id, *[NoteSaga()] * has_saga, e.run(1, "charge"))
    harness.fail(id, 500, "out of attempts")
    assert (reports_of(harness, id) is not None) == has_saga


def test_unretained_invocation_leaves_the_index() -> None:
    harness = upgraded()
    id = harness.invoke(retention=(0, 0))
    harness.end(id, *report(), e.output(b""))
    assert harness.row(id) is None
    harness.check()


def test_only_the_latest_reports_are_stored() -> None:
    harness, half = upgraded(), SAGA_REPORTS_BYTES_MAX // 2
    id = harness.invoke()
    for number, text in enumerate((b"a", b"b", b"c", b"too long"), 1):
        harness.effects(id, *report(number, text * half))
    assert reports_of(harness, id) == (b"b" * half, b"c" * half)


@pytest.mark.parametrize("target", [e.SERVICE, e.workflow("k"), e.exclusive("k")])
@pytest.mark.parametrize(("cut", "expected"), [(1, None), (3, (b"refund",))])
def test_rerun_is_flagged_if_it_retains_the_report(target, cut, expected) -> None:
    harness = upgraded()
    id = harness.invoke(target)
    harness.end(id, *report(), e.run(2), e.run_result(2, b""), e.output(b""))
    harness.invoke(e.exclusive("k"))  # The object's rerun has to queue.
    harness.advance(5)
    fresh, _ = rerun(harness, id, cut)
    harness.signal_by_name(fresh, "early")
    assert reports_of(harness, fresh) == expected


def test_report_from_before_the_upgrade_is_flagged_when_its_run_ends() -> None:
    harness = upgraded(version=SAGA_FLAGS - 1)
    id = harness.invoke()
    harness.effects(id, *report())
    assert reports_of(harness, id) is None
    harness.propose(RaiseApplyVersion(SAGA_FLAGS, VERSIONS[SAGA_FLAGS]), harness.partitions[0])
    ending = runs.encode(runs.Ending(skipped_compensations=1))
    harness.end(id, Append(*commands.with_ending(commands.output(b""), ending)))
    assert reports_of(harness, id) == (b"refund",)


def test_sql_reads_only_the_flagged_invocations() -> None:
    harness = upgraded()
    ids = [harness.invoke() for _ in range(10)]
    harness.effects(ids[0], *report())
    for id in ids:
        harness.fail(id, 500, "sold out")
    result = run_sql(harness, "select * from perdure_incomplete_sagas order by created_at limit 5")
    assert len(result.rows) == 1 and format_invocation_id(ids[0]) in str(result.rows)
    assert result.rows_read == 3  # its index entry, row and result
    assert not run_sql(
        harness, "select id from perdure_incomplete_sagas where status = 'paused'"
    ).rows
