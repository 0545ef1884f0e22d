"""Concurrency and rate limits that code declares."""

import re
from collections.abc import Sequence

import msgspec

MEMBERSHIPS = "perdure.pool"
LIMITS = "perdure.limits"

_PART = re.compile(r"(?:\{[^{}]*\}|[^/])+")  # slashes in braces belong to a JSON Pointer


class Pool(msgspec.Struct, frozen=True):
    """A shared pool with default limits, which an operator can override.

        embed = Pool("embed", concurrency=8, rate="100/s")
        per_tenant = Pool("embed/{input:/tenant}", concurrency=2)

        @search.handler(pools=[embed, per_tenant])
        async def index(tenant: str, text: str) -> None: ...

    Args:
        name: Up to three parts, separated by slashes. If a part is a template, each of its values
            has separate limits. The leading ``@`` is optional.
        concurrency: Maximum number of invocations that run at the same time, in the whole cluster.
        rate: Maximum rate at which invocations start, such as ``"100/s"`` or ``"300/1m"``.
        burst: How many of those starts may happen at the same moment.
        queue: Maximum number of waiting invocations. Further calls of clients get status 429.
    """

    name: str
    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None
    queue: int | None = None

    @property
    def pattern(self) -> str:
        """The pattern of its rule, such as ``@embed/*``."""
        return "/".join("*" if "{" in part else part for part in _parts(self))


def pool_metadata(pools: str | Pool | Sequence[str | Pool]) -> dict[str, str]:
    """Returns the metadata for a handler's pools.

    Raises:
        ValueError: two pools with the same first part aren't nested, or have different limits.
    """
    given = [pools] if isinstance(pools, str | Pool) else pools
    names = [name for each in given if isinstance(each, str) for name in each.split()]
    limits: dict[str, dict[str, object]] = {}
    for pool in (each for each in given if isinstance(each, Pool)):
        names.append("/".join(_parts(pool)))
        fields = msgspec.structs.asdict(pool)
        wanted = {
            key: value for key, value in fields.items() if key != "name" and value is not None
        }
        if wanted and limits.setdefault(pool.pattern, wanted) != wanted:
            raise ValueError(f"a handler declares the pool {pool.pattern} with different limits")
    # A call counts at every level of its pool, so only the innermost name is needed.
    names = [n for n in dict.fromkeys(names) if not any(o.startswith(f"{n}/") for o in names)]
    if limits and len({name.partition("/")[0] for name in names}) < len(names):
        raise ValueError(f"pools with the same first part must be nested: {', '.join(names)}")
    found = {MEMBERSHIPS: " ".join(names)}
    return {**found, LIMITS: msgspec.json.encode(limits).decode()} if limits else found


def _parts(pool: Pool) -> list[str]:
    return _PART.findall("@" + pool.name.removeprefix("@"))
