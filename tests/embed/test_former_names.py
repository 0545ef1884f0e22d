"""Programs that use the method names of release 0.6.0 keep working."""

import pytest

from perdure import Service, TerminalError, signal
from perdure.testing import Durable

till = Service("FormerNames")


@till.handler
async def collect() -> int:
    return await signal("paid", int)


def test_handle_of_a_client(durable: Durable) -> None:
    first = durable.client.send(collect)
    first.reject(name="paid", message="declined")
    with pytest.raises(TerminalError, match="declined"):
        first.result()
    second = first.restart(from_step=None, interrupt=False)
    second.resolve(name="paid", value=990)
    assert second.result() == 990


def test_run_of_the_fixture(durable: Durable) -> None:
    run = durable.run(collect).restart(interrupt=True)
    run.signal("paid", 990)
    assert run.result == 990
