"""New journals and results are stored in order of acceptance, next to older ones that stay put."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, replayed, upgraded
from tests.engine.lifecycle_steps import continuation

from perdure.core.ids import InvocationId, make_invocation_id
from perdure.engine.commands.apply_version import APPLY_VERSION, FILED_RUNS, VERSIONS
from perdure.engine.commands.commands import Invoke, RaiseApplyVersion, Rerun
from perdure.engine.commands.erasure_commands import Erase
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.filing import split_filed_key
from perdure.engine.tables.invocations import Source, SourceKind, Success
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.labels import label_prefix
from perdure.engine.tables.table_rows import TableId

SECRET = b"17 Example Street"
BY_ID = (TableId.JOURNAL, TableId.RESULTS)
FILED = (TableId.FILED_JOURNAL, TableId.FILED_RESULTS)


def upgrade(harness: EngineHarness) -> None:
    harness.propose(
        RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), harness.partitions[0]
    )


def rows(harness: EngineHarness, *tables: TableId) -> dict[bytes, bytes]:
    return {key: row for key, row in harness.partitions[0].tables().items() if key[0] in tables}


def start(harness: EngineHarness, target=e.SERVICE) -> InvocationId:
    id, entry = harness.new_id(), input_entry([], SECRET)
    call = Invoke(id, target, Source(SourceKind.INGRESS), None, 0, None, e.DAY_MS, e.DAY_MS, entry)
    call = replace(call, labels=(("customer", "c1"),), failure_retention_ms=7 * e.DAY_MS)
    harness.propose(call, harness.partitions[0])
    return id


def fail(harness: EngineHarness, id: InvocationId) -> None:
    message = SECRET.decode()
    harness.end(id, e.run(1), e.run_failure(1, 500, message), e.output_failure(500, message))


def continue_from_failure(harness: EngineHarness, id: InvocationId) -> None:
    lsn = harness.row(id).spec.accepted_lsn
    command = Rerun(id, lsn, id, 2, PIN, e.DAY_MS, e.DAY_MS, is_retry=True, continues=True)
    harness.propose(command, harness.partitions[0])
    assert harness.row(id).spec.accepted_lsn > lsn


def test_rows_are_in_order_of_acceptance() -> None:
    harness = upgraded()
    ids = [harness.invoke(id=make_invocation_id(7, uuid)) for uuid in (30, 10, 20)]
    for id in reversed(ids):
        harness.end(id, e.output())
    assert not rows(harness, *BY_ID)
    for table in FILED:
        owners = [split_filed_key(key[1:])[0] for key in sorted(rows(harness, table))]
        assert list(dict.fromkeys(owners)) == ids


def test_run_from_before_the_upgrade_keeps_its_layout() -> None:
    harness = upgraded(version=FILED_RUNS - 1)
    done, running = harness.invoke(), harness.invoke()
    harness.end(done, e.output(b"1"))
    before = rows(harness, *BY_ID)
    upgrade(harness)
    harness.end(running, e.output(b"2"))
    assert before.items() <= rows(harness, *BY_ID).items()
    assert not rows(harness, *FILED)
    results = harness.partitions[0].store.results
    assert [results.get(done), results.get(running)] == [Success(b"1"), Success(b"2")]


@pytest.mark.parametrize("is_failed", [False, True])
def test_next_run_of_an_older_invocation_is_filed(is_failed: bool) -> None:
    harness = upgraded(version=FILED_RUNS - 1)
    id = start(harness)
    if is_failed:
        fail(harness, id)
    harness.partitions[0].flush()
    upgrade(harness)
    if is_failed:
        continue_from_failure(harness, id)
    else:
        harness.end(id, continuation())
    assert not rows(harness, *BY_ID)
    assert len(rows(harness, *FILED)) == len(harness.journal(id)) > 0


@pytest.mark.parametrize("target", [e.SERVICE, e.workflow("k")])
@pytest.mark.parametrize("version", [FILED_RUNS - 1, FILED_RUNS])
@pytest.mark.parametrize("stage", ["failed", "continued", "archived", "continued when archived"])
def test_erasure_leaves_nothing_in_either_layout(target, version: int, stage: str) -> None:
    harness = upgraded(version=version)
    partition = harness.partitions[0]
    fail(harness, id := start(harness, target))
    upgrade(harness)
    if "archived" in stage:
        if version < FILED_RUNS:  # Only a run that begins after the upgrade can be archived.
            lsn, week_ms = harness.row(id).spec.accepted_lsn, 7 * e.DAY_MS
            command = Rerun(id, lsn, id, 2, PIN, e.DAY_MS, e.DAY_MS, is_retry=True, continues=True)
            harness.propose(replace(command, failure_retention_ms=week_ms), partition)
            harness.end(id, e.run_failure(1, 500, "no"), e.output_failure(500, "no"))
        harness.advance(e.DAY_MS)
        assert harness.row(id).is_archived
    if "continued" in stage:
        continue_from_failure(harness, id)
    assert any(SECRET in row for row in rows(harness, *BY_ID, *FILED).values())
    harness.propose(Erase(id, label_prefix("customer", "c1"), "customer"), partition)
    assert not rows(harness, *BY_ID, *FILED)
    assert not any(SECRET in row for row in partition.tables().values())
    assert replayed(partition, flush_every=1).tables() == partition.tables()


def test_reloaded_tables_show_the_run_that_they_contain() -> None:
    harness = upgraded()
    store = harness.partitions[0].store
    fail(harness, id := start(harness))
    harness.partitions[0].flush()
    failed = store.journal.scan(id)
    continue_from_failure(harness, id)
    assert store.journal.get(id, index_suffix(len(failed) - 1)) is None
    store.reload()
    assert store.journal.scan(id) == failed


def test_journals_sort_last_so_that_their_pages_fill_up() -> None:
    assert max(TableId) is TableId.FILED_JOURNAL
