"""``erase`` of the clients, in the fixture and in an embedded engine."""

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from tests.support.planted_text import files_with
from tests.support.polling import until

from perdure import Embedded, Object, handler, state, step, stream
from perdure.testing import Durable

STREET = "17 Example Street"


@step
async def geocode(address: str) -> str:
    return address


class Resident(Object, name="ErasedResident"):
    address = state("")

    @handler
    async def move(self, address: str) -> None:
        self.address = await geocode(address)
        await stream(address)

    @handler
    async def where(self) -> str:
        return self.address


def labelled(client: Any, customer: str) -> Any:
    return client.using(headers={"x-perdure-labels": f"customer={customer}"})


def test_state_is_kept_until_its_object_is_erased(durable: Durable) -> None:
    client = durable.client
    for customer in ("c1", "c2"):
        labelled(client, customer).call(Resident(customer).move, STREET)
    report = client.erase(labels={"customer": "c1"})
    assert (report.invocations, report.failures) == (2, [])  # `stream` calls a built-in service
    assert report.kept_objects == [("ErasedResident", "c1", "")]
    assert report.pending == client.pending_erasure()
    assert [run.key for run in client.list()] == ["c2"]
    assert client.erase(objects=[Resident("c1")]).invocations == 0
    assert [client.call(Resident(key).where) for key in ("c1", "c2")] == ["", STREET]


@pytest.mark.parametrize(
    "selection",
    [{"labels": {}}, {"labels": {"a": "1", "b": "2"}}, {"labels": {"a": None}}, {"objects": "A/k"}],
)
def test_unclear_selection_is_refused(durable: Durable, selection: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"one label|needs a value|list of objects"):
        durable.client.erase(**selection)


@pytest.mark.long
def test_embedded_engine_scrubs_its_folder(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(tmp_path, Resident) as engine, asyncio.timeout(60):
            await engine.call(Resident("cust-4711").move, STREET)
            assert files_with(STREET, tmp_path)
            await engine.erase(objects=["ErasedResident/cust-4711"], compact=True)
            await until(engine.pending_erasure, lambda pending: not pending)
            assert files_with(STREET, tmp_path) == files_with("cust-4711", tmp_path) == []

    asyncio.run(work())


@pytest.mark.long
def test_restarted_engine_scrubs_without_an_admin_request(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(tmp_path, Resident) as engine:
            await engine.call(Resident("c1").move, STREET)
            await engine.erase(objects=[Resident("c1")], compact=True)
        assert files_with(STREET, tmp_path)
        async with Embedded(tmp_path, Resident), asyncio.timeout(60):
            await until(lambda: not files_with(STREET, tmp_path))

    asyncio.run(work())


def test_scrub_is_due_after_a_day(durable: Durable) -> None:
    durable.client.call(Resident("c1").move, STREET)
    due = durable.client.erase(objects=[Resident("c1")]).pending["tables"]
    assert due is not None
    assert round((due - durable.now) / timedelta(hours=1)) == 24
    durable.advance(days=365)
    assert durable.client.call(Resident("c1").where) == ""
