"""Mutations that each remove one rule of archived failures or statistics from the product."""

from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, patch

from tests.simulation.harness.product.archive import stories as s
from tests.simulation.harness.product.archive import tenant
from tests.simulation.harness.product.archive.simulation import COUNTED, EXPIRES
from tests.simulation.harness.product.mutations import Mutation, Patch

from perdure.admin.api.reruns import verdicts
from perdure.admin.api.reruns.safety import repeated_calls
from perdure.admin.api.reruns.safety.undone_calls import ExpiredCalls
from perdure.engine import statistics
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations import accept, archive, completions
from perdure.engine.objects import drop_object
from perdure.node.config import resolution
from perdure.node.partition import gateway

_FAIL = s.Call()
_archive = archive.archive


def _skipping(owner: object, name: str) -> Patch:
    return patch.object(owner, name, lambda *_: None)


def _showing_archive(module: object) -> Patch:
    return patch.object(module, "unless_archived", lambda row: row)


def _archive_forever(*args: Any) -> bool:
    with _skipping(ApplyContext, "set_shared_timer"):
        return _archive(*args)


def _counting_failures_as(has_failed: bool) -> Callable[..., None]:
    count = statistics.count
    return lambda context, target, _, duration_ms: count(context, target, has_failed, duration_ms)


def _daily(shape: s.Shape, *actions: s.Action, setting: s.Setting = "unset") -> s.Scenario:
    """Returns a story whose actions are a little more than a day apart."""
    return s.Scenario((s.Story(shape, actions),), (s.Visit(),) * len(actions), setting)


MUTATIONS = [
    Mutation(
        tenant.LISTED,
        "a failure is archived when it expires",
        _skipping(archive, "archive"),
        _daily("service", _FAIL),
    ),
    Mutation(
        tenant.LISTED,
        "another retention setting turns the default archive off",
        _skipping(resolution, "_apply_chosen_retention"),
        _daily("service", _FAIL, setting="only another"),
    ),
    Mutation(
        tenant.HIDDEN,
        "a client doesn't find an archived failure",
        _showing_archive(gateway),
        _daily("service", _FAIL),
    ),
    Mutation(
        tenant.HIDDEN,
        "a handler can't attach to an archived failure",
        _showing_archive(completions),
        _daily("service", _FAIL),
    ),
    Mutation(
        tenant.HIDDEN,
        "an archived workflow's state leaves its key",
        _skipping(archive, "_move_from_key"),
        _daily("workflow", _FAIL),
    ),
    Mutation(
        tenant.FRESH,
        "a new call replaces an archived failure",
        _skipping(accept, "delete_archived"),
        _daily("service", _FAIL, s.Call("succeeds", is_from_handler=True)),
    ),
    Mutation(
        tenant.PROMISES,
        "an archived workflow's promises leave its key",
        _skipping(archive, "_move_from_key"),
        _daily("workflow", s.Approve(), _FAIL, s.Approve()),
    ),
    Mutation(
        tenant.CONTINUES,
        "a rerun gets its archived promises back",
        patch.object(archive, "_move_from_key", lambda store, _, key: drop_object(store, key)),
        _daily("workflow", s.Approve(), _FAIL, s.Retry()),
    ),
    Mutation(
        tenant.ONCE,
        "an archived call whose caller has expired was handled",
        patch.object(repeated_calls, "_without_caller", lambda *_: repeated_calls.NEVER),
        _daily("fallback", _FAIL, s.Retry()),
    ),
    Mutation(
        tenant.ONCE,
        "an archived failure that made calls isn't started over",
        patch.object(
            verdicts, "find_expired_calls", AsyncMock(return_value=ExpiredCalls([], [], [], []))
        ),
        _daily("parent", _FAIL, s.Retry(from_failure=False)),
    ),
    Mutation(
        tenant.ONCE,
        "a caller doesn't continue with the call that has replaced its own",
        patch.object(verdicts, "_is_replacement", lambda *_: False),
        s.Scenario(
            (s.Story("delegate", (_FAIL, s.ReuseChild(), s.Retry())),),
            (s.Visit(), s.Visit(), s.Visit(ticks=2)),
        ),
    ),
    Mutation(
        tenant.DELETED,
        "an erasure deletes an archived workflow's state",
        _skipping(archive, "_clear"),
        _daily("workflow", _FAIL, s.Erase()),
    ),
    Mutation(
        EXPIRES,
        "an archived failure has a second timer",
        patch.object(archive, "archive", _archive_forever),
        _daily("service", _FAIL),
    ),
    Mutation(
        COUNTED,
        "the statistics count failures",
        patch.object(statistics, "count", _counting_failures_as(False)),
        _daily("service", s.Call("misses its deadline")),
    ),
]
