"""Records the SDK's in-flight invocations: ``python -m tests.embed.upgrade_data OUT.tar.xz``.

The archive holds ``engine``, a data directory in which the handlers of ``upgrade_program`` are
waiting, and ``endings.json``, which describes how the recording release went on to finish them.
"""

import asyncio
import json
import shutil
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.embed import upgrade_program as program
from tests.support.polling import DEADLINE_SECONDS, until

from perdure import Embedded, Listed, Started, TerminalError

_PREALLOCATED = shutil.ignore_patterns("reserve", "spare-*")
_UNATTENDED = (
    program.still_open,
    program.compensating,
    program.compensating_sync,
    program.failed_in_group,
    program.error_handled,
    program.incomplete,
    program.continuing_on_error,
    program.continued,
    program.with_equal_timers,
    program.with_reserved_step_name,
    program.cancelled_explicitly,
    program.with_refused_input,
)
_OBJECT_HANDLERS = {"rerun": program.Cart.order, "key_prefix": program.Flight.assign}


async def finish(folder: Path, ids: dict[str, str]) -> dict[str, dict]:
    """Finishes the waiting invocations in turn. Returns the outcome and the steps of each."""
    endings = {}
    program.effects.clear()
    async with Embedded(folder, *program.SERVICES) as engine:
        for name, id in ids.items():
            handler = _OBJECT_HANDLERS.get(name) or getattr(program, name)
            run = engine.invocation(handler, id)
            await run.signal("upgraded", True)
            outcome = await _read_outcome(run)
            endings[name] = {"id": id, "outcome": outcome, "steps": [*map(list, program.effects)]}
            program.effects.clear()
    return endings


async def _read_outcome(run: Started) -> str:
    try:
        return repr(await run.result(DEADLINE_SECONDS))
    except TerminalError as error:
        message, _, report = str(error).partition(" [")  # the report's wording may change
        return f"{type(error).__name__}: {message}" + " (incomplete)" * bool(report)


async def _fill(folder: Path) -> dict[str, str]:
    """Leaves every handler waiting for the upgrade, and returns the invocations' IDs."""
    program.conditions.update(("old code", "outage", "can't ship"))
    async with Embedded(folder, *program.SERVICES) as engine:
        run = await engine.send(program.guarded)
        await until(run.describe, _is_waiting)
        ids = {"guarded": run.id}
    program.conditions.remove("old code")

    async with Embedded(folder, *program.SERVICES) as engine:
        await engine.invocation(program.guarded, ids["guarded"]).signal("deployed", True)
        await _wait_for_step("wait")

        for handler in _UNATTENDED:
            ids[handler.name] = (await engine.send(handler)).id
            await _wait_for_step("wait")

        ids["with_defaults"] = (await engine.send(program.with_defaults, {})).id
        await _wait_for_step("wait")
        ids["key_prefix"] = (await engine.send(program.Flight("LH1").assign)).id
        await _wait_for_step("wait")

        for handler in (program.cancelled, program.cancelled_while_retrying):
            run = await engine.send(handler)
            await _wait_for_step("reserve")
            await until(run.describe, _is_waiting)
            await run.cancel()
            await _wait_for_step("wait")
            ids[handler.name] = run.id

        run = await engine.send(program.cancelled_while_compensating)
        await _wait_for_step("wait")
        await run.cancel()
        await until(run.describe, _is_waiting)
        ids["cancelled_while_compensating"] = run.id

        run = await engine.send(program.Cart("ada").order)
        with suppress(TerminalError):
            await run.result()
        program.conditions.remove("can't ship")
        ids["rerun"] = (await run.rerun(from_step="perform")).id
        await _wait_for_step("wait")

        ids |= await _continue_from_failure(engine)
    program.conditions.clear()
    return ids


async def _continue_from_failure(engine: Embedded) -> dict[str, str]:
    """Lets a call and its caller fail, continues both, and returns their IDs."""
    program.conditions.add("can't print")
    run = await engine.send(program.recovered_caller)
    with suppress(TerminalError):
        await run.result()
    program.conditions.remove("can't print")
    await engine.list(handler="recovered_caller").retry(from_failure=True)
    await _wait_for_step("wait")

    async def find(name: str) -> str:
        listed = await until(
            lambda: _list_unfinished(engine, name), lambda found: any(map(_is_waiting, found))
        )
        return listed[0].id

    return {name: await find(name) for name in ("recovered_call", "recovered_caller")}


async def _list_unfinished(engine: Embedded, handler: str) -> list[Listed]:
    return [each async for each in engine.list(handler=handler) if each.status != "failed"]


def _is_waiting(invocation: Listed) -> bool:
    return invocation.status in ("suspended", "backing-off")


async def _wait_for_step(action: str) -> None:
    await until(lambda: action in dict(program.effects))
    program.effects.clear()


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        ids = asyncio.run(_fill(folder / "live"))
        shutil.copytree(folder / "live", folder / "engine", ignore=_PREALLOCATED)
        endings = asyncio.run(finish(folder / "live", ids))
        (folder / "endings.json").write_text(json.dumps(endings, indent=2))
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            for name in ("engine", "endings.json"):
                archive.add(folder / name, name)


if __name__ == "__main__":
    main()
