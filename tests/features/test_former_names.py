"""Programs that use the names of release 0.6.0 keep working."""

import asyncio

import pytest
from click.testing import CliRunner
from tests.support.ports import free_port

from perdure import Embedded, Service, TerminalError, Workflow, handler, signal
from perdure.cli.main import cli
from perdure.testing import Durable

till = Service("FormerNames", elsewhere=True)


@till.handler
async def collect() -> int:
    return await signal("paid", int)


class Stocktaking(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None: ...


def test_handle_of_a_client(durable: Durable) -> None:
    durable.serve(till)
    first = durable.client.send(collect)
    first.reject(name="paid", message="declined")
    with pytest.raises(TerminalError, match="declined"):
        first.result()
    second = first.restart(from_step=None, interrupt=False)
    second.resolve(name="paid", value=990)
    assert second.result() == 990


def test_run_of_the_fixture(durable: Durable) -> None:
    durable.serve(till)
    run = durable.run(collect).restart(interrupt=True)
    run.signal("paid", 990)
    assert run.result == 990
    again = durable.restart(run, None)
    again.signal("paid", 5)
    assert again.result == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"), [("rerun", 0), ("restart-as-new", 1), ("restart-as-new --from-start", 0)]
)
def test_command_for_a_workflow(tmp_path, command: str, code: int) -> None:
    async def main(address: str) -> None:
        async with Embedded(tmp_path, Stocktaking, admin=address) as client:
            run = await client.send(Stocktaking("june").run)
            await run.result()
            words = ["invocations", *command.split(), run.id, "--admin-url", f"http://{address}"]
            result = await asyncio.to_thread(CliRunner().invoke, cli, words)
            assert (result.exit_code, run.id in result.stdout) == (code, code == 0)

    asyncio.run(main(f"127.0.0.1:{free_port()}"))
