"""The overview counts the newest unresolved failures, and says where it has stopped."""

from collections.abc import Iterator

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.dashboard import activity, failure_counts
from perdure.admin.api.dashboard.failure_counts import Failure, FailureCount, combine
from perdure.admin.api.http import background_scans


@pytest.fixture
def node(tmp_path, monkeypatch) -> Iterator[RunningNode]:
    """A node with five failures, which it lists two at a time and scans only after a change."""
    monkeypatch.setattr(failure_counts, "_PAGE_FAILURES_MAX", 2)
    monkeypatch.setattr(background_scans, "_INFREQUENT_S_MIN", 900.0)
    node = RunningNode(tmp_path)
    node.start()
    node.admin("POST", "/deployments", {"uri": node.service})
    for _ in range(5):
        node.wait_status(node.send("/Probe/refuse/send"), "completed")
    yield node
    node.stop()


def counted(node, count):
    """Waits until the overview has finished counting, and has found this many failures."""
    return wait_for(
        lambda: node.admin("GET", "/perdure/overview/failed").json(),
        lambda it: not it["is_counting"] and sum(each["count"] for each in it["groups"]) == count,
    )


@pytest.mark.slow
def test_all_pages_are_counted_again_after_a_purge_or_rerun(node) -> None:
    failed = counted(node, 5)
    assert failed["is_complete"] and "counted_since" not in failed and not failed["unchecked"]
    (row,) = node.admin("GET", "/perdure/overview/handlers?service=Probe").json()["handlers"]
    assert row["counts"] == {"failed": 5}
    *_, older, oldest = node.admin("GET", "/perdure/invocations?order=newest").json()["invocations"]
    assert node.admin("PATCH", f"/invocations/{oldest['id']}/purge").status == 200
    before = counted(node, 4)["counted_at"]
    assert node.admin("PATCH", f"/invocations/{older['id']}/restart-as-new").status == 200
    wait_for(lambda: counted(node, 4), lambda it: it["counted_at"] > before)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("OVERVIEW_FAILURES_MAX", 4), ("_PAGES_MAX", 2)])
def test_count_says_where_it_has_stopped(node, monkeypatch, limit, value) -> None:
    monkeypatch.setattr(failure_counts, limit, value)
    failed = counted(node, 4)
    rows = node.admin("GET", "/perdure/invocations?order=newest").json()["invocations"]
    assert (failed["is_complete"], failed["counted_since"]) == (False, rows[3]["created_at"])
    assert failed["unchecked"] == []


def failure(at: str, handler: str = "pay", error: str = "declined") -> Failure:
    return Failure(
        id=at, name=("Shop", handler, ""), group=f"{handler} {error}", text=error,
        masked_text=error, has_missed_deadline=False, created_at=at, modified_at=at, caller_ids=(),
    )  # fmt: skip


def count_of(times: str, started_at: str, stopped_at: str | None) -> FailureCount:
    failures = {at: failure(at) for at in times}
    return FailureCount(failures=failures, started_at=started_at, stopped_at=stopped_at)


def test_first_page_overrides_the_scan_as_far_as_it_reaches() -> None:
    scan = count_of("1234", "5", None)
    count = combine(count_of("36", "7", "3"), scan)
    assert (sorted(count.failures), count.is_complete) == ([*"1236"], True)
    assert [*combine(count_of("6", "7", None), scan).failures] == ["6"]


def test_count_is_incomplete_if_the_first_page_does_not_reach_the_scan() -> None:
    count = combine(count_of("78", "9", "7"), count_of("12", "3", None))
    assert (sorted(count.failures), count.is_complete) == ([*"1278"], False)


def test_many_errors_hide_neither_another_handler_nor_a_new_error(monkeypatch) -> None:
    monkeypatch.setattr(activity, "_GROUPS_MAX", 1)
    rows = [failure(str(n), error=error) for n, error in enumerate("aaabbcd", 1)]
    rows.append(failure("0", "payroll"))
    groups, is_complete = activity._group({each.id: each for each in rows}, {"pay d"})
    assert ([each.text for each in groups], is_complete) == (["a", "declined", "b", "d"], False)
