"""Objects: operations on eager and lazy state, and exclusive handlers."""

from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure.basics import QUICK

from perdure import Object, TerminalError, awakeable, handler, invocation, mapping, step


class Entries(Object):
    """The simple operations on state."""

    entries = mapping(Any, prefix="")
    raw = mapping(bytes, prefix="")

    @handler
    async def add(self, amount: int) -> int:
        total = (await self.entries.get("total") or 0) + amount
        self.entries["total"] = total
        return int(total)

    @handler(shared=True)
    async def total(self) -> int:
        return await self.entries.get("total") or 0

    @handler
    async def write(self, entries: dict[str, Any]) -> None:
        for name, value in entries.items():
            self.entries[name] = value

    @handler(shared=True)
    async def read(self, name: str) -> Any:
        return await self.entries.get(name)

    @handler(shared=True)
    async def names(self) -> list[str]:
        return await self.entries.keys()

    @handler
    async def clear(self, name: str) -> None:
        del self.entries[name]

    @handler
    async def clear_all(self) -> None:
        self.entries.delete_object_state()

    @handler
    async def write_empty(self) -> None:
        self.raw["empty"] = b""

    @handler(shared=True)
    async def read_length(self, name: str) -> int:
        value = await self.raw.get(name)
        return -1 if value is None else len(value)

    @handler
    async def write_then_fail(self, amount: int) -> None:
        self.entries["total"] = amount
        raise TerminalError("after the write", code=418)


def services(prefix: str, ledger: Ledger) -> list[Any]:
    class Store(Entries, name=f"{prefix}Store", retry=QUICK):
        @handler
        async def all_operations(self, key: str) -> list[Any]:
            """Uses all state operations in one invocation. The second attempt replays them."""
            entries = self.entries
            results: list[Any] = [await entries.get("a"), await entries.keys()]
            entries["a"] = 1
            entries["b"] = "two"
            results += [await entries.get("a"), await entries.keys()]
            del entries["a"]
            results += [await entries.get("a"), await entries.get("b")]
            entries.delete_object_state()
            results += [await entries.get("b"), await entries.keys()]
            entries["c"] = [3]
            if ledger.add(key) == 1:
                raise ValueError("the first attempt fails at its end")
            return results

    class LazyStore(Store, name=f"{prefix}LazyStore", lazy_state=True, retry=QUICK):
        pass

    return [Store, LazyStore, _queue(prefix, ledger)]


def _queue(prefix: str, ledger: Ledger) -> type[Object]:
    @step
    def end(name: str, label: str) -> None:
        ledger.add(name, f"end {label}")

    class Queue(Object, name=f"{prefix}Queue", retry=QUICK):
        entries = mapping(int, prefix="")

        @handler
        async def process(self, label: str) -> int:
            """Adds its start and its end to the ledger, so that tests can detect overlaps."""
            name = f"queue {invocation().key}"
            ledger.add(name, f"start {label}")
            processed = (await self.entries.get("processed") or 0) + 1
            self.entries["processed"] = processed
            await end(name, label)
            return processed

        @handler
        async def hold(self, key: str) -> str:
            """Keeps the key locked until its awakeable is resolved."""
            hook = awakeable(str)
            ledger.add(key, hook.id)
            return await hook

        @handler(shared=True)
        async def processed(self) -> int:
            return await self.entries.get("processed") or 0

    return Queue
