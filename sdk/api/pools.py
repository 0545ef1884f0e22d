"""Concurrency and rate limits that are declared in code."""

import re
from collections.abc import Iterable, Sequence

import msgspec

from perdure.sdk.mistakes import isolating_check, log_warning

MEMBERSHIPS = "perdure.pool"
LIMITS = "perdure.limits"

_PART = re.compile(r"(?:\{[^{}]*\}|[^/])+")  # slashes in braces belong to a JSON Pointer

_unused = set[str]()
"""The patterns of pools with limits that no handler is known to use."""


class Pool(msgspec.Struct, frozen=True):
    """A cluster-wide concurrency or rate limit that handlers can share.

        embed = Pool("embed", concurrency=8, rate="100/s")
        per_tenant = Pool("embed/{input:/tenant}", concurrency=2)

        @search.handler(pools=[embed, per_tenant])
        async def index(tenant: str, text: str) -> None: ...

    The limits that you declare are defaults, which an operator can override. They apply only if
    you pass the pool to a handler.

    Args:
        name: Up to three parts separated by slashes, with an optional leading ``@``. If a part is a
            template, each of its values is limited separately.
        concurrency: The maximum number of concurrent invocations. Unlimited by default.
        rate: The maximum rate at which invocations start, such as ``"100/s"`` or ``"300/1m"``.
            Unlimited by default.
        burst: How many invocations may start at the same moment under ``rate``. By default, starts
            are evenly spaced.
        queue: The maximum number of waiting invocations. Beyond that, calls from clients are
            rejected with status 429. Unlimited by default.
    """

    name: str
    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None
    queue: int | None = None

    def __post_init__(self) -> None:
        if _limits_of(self):
            _unused.add(self.pattern)

    @property
    def pattern(self) -> str:
        """The pool's name with each template replaced by ``*``, such as ``@embed/*``.

        The server uses this pattern to identify the pool's limit rule.
        """
        return "/".join("*" if "{" in part else part for part in _parts(self))


def pool_metadata(pools: str | Pool | Sequence[str | Pool]) -> dict[str, str]:
    """Converts a handler's ``pools`` option to the metadata entries that the server reads.

    One entry lists the names of the pools. If any pools declare limits, a second entry holds the
    limits as JSON.

    Raises:
        ValueError: A pool is declared with conflicting limits. Also raised if two names start with
            the same segment but neither pool contains the other, as with ``a/b`` and ``a/c``. The
            names are checked only if at least one pool declares limits.
    """
    given = [pools] if isinstance(pools, str | Pool) else pools
    names = [name for each in given if isinstance(each, str) for name in each.split()]
    limits: dict[str, dict[str, object]] = {}
    for pool in (each for each in given if isinstance(each, Pool)):
        names.append("/".join(_parts(pool)))
        wanted = _limits_of(pool)
        if wanted and limits.setdefault(pool.pattern, wanted) != wanted:
            raise ValueError(
                f"a handler declares the pool {pool.pattern} twice, with different limits"
            )
    # A call counts at every level of its pool, so only the innermost name is needed.
    names = [n for n in dict.fromkeys(names) if not any(o.startswith(f"{n}/") for o in names)]
    if limits and len({name.partition("/")[0] for name in names}) < len(names):
        raise ValueError(
            "a handler's pools must be nested if their names start with the same segment: "
            f"{', '.join(names)}"
        )
    found = {MEMBERSHIPS: " ".join(names)}
    return {**found, LIMITS: msgspec.json.encode(limits).decode()} if limits else found


@isolating_check()
def warn_of_unused(options: Iterable[str | Pool | Sequence[str | Pool]]) -> None:
    """Logs each pool whose limits have no effect, given the ``pools`` options of all handlers.

    A pool is reported once, and only if a handler uses another with the same first part. Any other
    pool may belong to a different program that shares a module with this one.
    """
    roots = set[str]()
    for pools in options if _unused else ():
        for pool in [pools] if isinstance(pools, str | Pool) else pools:
            if isinstance(pool, Pool) and _limits_of(pool):
                _unused.discard(pool.pattern)
            names = pool.split() if isinstance(pool, str) else [pool.pattern]
            roots.update(name.partition("/")[0] for name in names)
    for pattern in sorted(_unused):
        if pattern.partition("/")[0] in roots:
            _unused.discard(pattern)
            log_warning(
                "unused-pool",
                "the limits of the Pool %s have no effect, because no handler lists it in pools=. "
                "To set a limit for one value of a templated pool, use `perdure limits set`",
                pattern,
            )


def _limits_of(pool: Pool) -> dict[str, object]:
    fields = msgspec.structs.asdict(pool)
    return {key: value for key, value in fields.items() if key != "name" and value is not None}


def _parts(pool: Pool) -> list[str]:
    return _PART.findall("@" + pool.name.removeprefix("@"))
