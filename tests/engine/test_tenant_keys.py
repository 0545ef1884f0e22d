"""Tenants' keys across apply versions, and across changes to a service's tenant variables."""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness

from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.core.tenants import tenant_id
from perdure.engine.commands.actions import Accepted, Existing
from perdure.engine.commands.apply_version import TENANT_KEYS, VERSIONS
from perdure.engine.commands.commands import Cancel, Invoke, Kill, PurgeJournal, RaiseApplyVersion
from perdure.engine.commands.stored_commands import encode_stored_command
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.invocations.tenant_keys import UNKNOWN_TENANT, find_own_id
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import Source, SourceKind
from perdure.engine.tables.unique import OnConflict

TENANT, REGION = "x-perdure-context-tenant", "x-perdure-context-region"
VARIABLES = ((TENANT, ""),)
UNIQUE = CoalescingOptions(b"g" * 16, 0, 0, 0, on_conflict=OnConflict.JOIN)


class Harness(EngineHarness):
    """Has callers in partition 0, and one key in partition 1."""

    plain: InvocationId

    def upgrade(self, *numbers: int, version: int = TENANT_KEYS) -> None:
        for number in numbers or (0, 1):
            self.propose(RaiseApplyVersion(version, VERSIONS[version]), self.partitions[number])

    def make(self, tenant: str, **fields: object) -> Invoke:
        headers = [(REGION, "eu"), *([(TENANT, tenant)] if tenant else [])]
        source, entry = Source(SourceKind.INGRESS), input_entry(headers, b"")
        command = Invoke(self.plain, e.SERVICE, source, None, 0, "k", e.DAY_MS, e.DAY_MS, entry)
        return replace(command, **{"tenant_variables": VARIABLES, **fields})

    def use(self, tenant: str, **fields: object) -> InvocationId:
        """Makes a client's call, and returns the invocation that it has started or joined."""
        command = self.make(tenant, **fields)
        outcome = self.propose(command, self.partitions[1])
        assert isinstance(outcome, Accepted | Existing)
        return outcome.invocation or command.id

    def use_unique(self, tenant: str, **fields: object) -> InvocationId:
        id = self.new_id(1)
        return self.use(tenant, id=id, idempotency_key=None, coalescing=UNIQUE, **fields)

    def call_from_handler(self, tenant: str) -> tuple[InvocationId, InvocationId]:
        """Returns a new handler that has called, and the ID that it was given for the callee."""
        caller, headers = self.invoke(), ((TENANT, tenant),)
        call = e.call(2, self.plain, e.SERVICE, idempotency_key="k", headers=headers)
        self.effects(caller, replace(call, call=replace(call.call, tenant_variables=VARIABLES)))
        return caller, parse_invocation_id(self.notification(caller, 2).invocation_id)


@pytest.fixture
def h() -> Iterator[Harness]:
    harness = Harness(2)
    harness.plain = harness.new_id(1)
    harness.upgrade(version=TENANT_KEYS - 1)
    yield harness
    harness.check()
    for partition in harness.partitions:
        for id, _ in partition.store.invocations.scan(b"", 100):
            harness.operate(Kill, InvocationId(id))
    for _ in range(3):
        harness.advance(e.DAY_MS)
    assert not harness.partitions[1].store.joined.scan(b"", 1)


def test_previous_version_stores_nothing_about_tenants(h: Harness) -> None:
    assert h.use("acme") == h.use("globex") == h.use("") == h.plain
    assert h.use_unique("acme") == h.use_unique("globex")
    caller, callee = h.call_from_handler("acme")
    assert callee == h.plain
    assert h.entries(caller)[1][1].call.tenant_variables == ()
    assert TENANT.encode() in encode_stored_command(h.make(""), TENANT_KEYS)
    assert TENANT.encode() not in encode_stored_command(h.make(""), TENANT_KEYS - 1)


def test_derived_id_never_changes() -> None:
    id = tenant_id(InvocationId(bytes(24)), ((TENANT, "acme"),))
    assert id.hex() == "0000000000000000ff7be235fd138e44014ffbb0aa99be0e"


@pytest.mark.parametrize("use", [Harness.use, Harness.use_unique])
@pytest.mark.parametrize("first", ["acme", ""])
def test_key_from_before_the_upgrade_stays_with_its_tenant(h: Harness, use, first: str) -> None:
    old = use(h, first)
    h.upgrade()
    ids = {tenant: use(h, tenant) for tenant in ("globex", "", "acme")}
    assert ids[first] == old
    assert len({*ids.values()}) == 3
    assert {tenant: use(h, tenant) for tenant in ids} == ids


@pytest.mark.parametrize("use", [Harness.use, Harness.use_unique])
@pytest.mark.parametrize("variables", [(), ((REGION, ""), (TENANT, ""))], ids=["fewer", "more"])
def test_key_is_recognized_after_the_variables_have_changed(h: Harness, use, variables) -> None:
    h.upgrade()
    ids = {tenant: use(h, tenant) for tenant in ("acme", "globex")}
    assert {tenant: use(h, tenant, tenant_variables=variables) for tenant in ids} == ids


@pytest.mark.parametrize("upgraded", [0, 1], ids=["caller first", "callee first"])
@pytest.mark.parametrize("client_is_first", [False, True])
def test_key_runs_once_between_two_versions(h: Harness, upgraded: int, client_is_first) -> None:
    h.upgrade(upgraded)
    if client_is_first:
        h.use("acme")
    caller, _ = h.call_from_handler("acme")
    h.end(h.use("acme"), e.output(b"paid"))
    assert h.last(caller) == "value paid"
    assert len(h.partitions[1].store.invocations.scan(b"", 10)) == 1


def test_handler_reaches_an_older_invocation_by_the_id_that_it_was_given(h: Harness) -> None:
    old = h.use("acme")
    h.upgrade()
    _, callee = h.call_from_handler("acme")
    assert callee != old
    h.advance(3 * e.DAY_MS)
    observer = h.invoke()
    h.effects(observer, e.attach(1, callee), e.send_signal(callee, "go", b"now"))
    assert h.last(old) == "value now"
    h.operate(Cancel, callee)
    assert h.started(old).progress.cancellation is not None
    h.end(old, e.output(b"paid"))
    assert h.last(observer) == "value paid"


def test_handler_without_a_tenant_is_not_given_the_id_of_a_tenants_call(h: Harness) -> None:
    old = h.use("acme")
    h.upgrade()
    _, callee = h.call_from_handler("")
    assert old != callee == h.use("")


def test_call_without_a_tenant_is_found_under_its_plain_id(h: Harness) -> None:
    h.upgrade()
    id, observer = h.use(""), h.invoke()
    assert h.use("", tenant_variables=(), input=input_entry([], b"")) == id != h.plain
    h.effects(observer, e.attach(1, h.plain))
    h.end(id, e.output(b"paid"))
    assert h.last(observer) == "value paid"


def test_killed_callers_stop_an_older_invocation(h: Harness) -> None:
    first, old = h.call_from_handler("acme")
    h.upgrade()
    second, _ = h.call_from_handler("acme")
    for caller, status in ((first, "invoked"), (second, "completed")):
        h.operate(Kill, caller)
        h.deliver_messages()
        assert h.status(old) == status


def test_key_whose_tenant_is_no_longer_known_is_refused(h: Harness) -> None:
    h.end(h.use("acme"), e.output(b"secret"))
    h.operate(PurgeJournal, h.plain)
    h.upgrade()
    for tenant in ("acme", "globex", ""):
        assert h.propose(h.make(tenant), h.partitions[1]) == Existing(0, UNKNOWN_TENANT, 0)
    caller, _ = h.call_from_handler("globex")
    assert h.last(caller).startswith("failure 409")
    h.advance(e.DAY_MS)
    assert h.status(h.use("globex")) == "invoked"


def test_refused_send_is_listed_without_replacing_the_older_call(h: Harness) -> None:
    h.end(h.use("acme"), e.output(b"secret"))
    h.operate(PurgeJournal, h.plain)
    h.upgrade()
    send, store = h.make("globex", source=Source(SourceKind.SUBSCRIPTION)), h.partitions[1].store
    h.propose(send, h.partitions[1])
    assert store.results.get(find_own_id(send)) == UNKNOWN_TENANT
    assert h.row(h.plain).is_success


def test_separated_keys_need_no_journal(h: Harness) -> None:
    h.upgrade()
    ids = {}
    for tenant in ("", "acme", "globex"):
        ids[tenant] = h.use(tenant, journal_retention_ms=0)
        h.end(ids[tenant], e.output())
    assert len({*ids.values()}) == 3
    assert {tenant: h.use(tenant) for tenant in ids} == ids


def test_alias_of_an_archived_failure_leaves_the_partition_idle(h):
    h.upgrade()
    id = h.use("", failure_retention_ms=7 * e.DAY_MS)
    h.end(id, e.output_failure(500, "no"))
    for duration_ms in (e.DAY_MS, 1):
        h.advance(duration_ms)
    assert h.row(id).is_archived
    assert sum(h.advance(1000) for _ in range(10)) == 0
    h.advance(7 * e.DAY_MS)
