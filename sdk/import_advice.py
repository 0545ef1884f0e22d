"""Suggests a replacement for a name that ``perdure`` or ``perdure.sync`` doesn't export.

Most such names are typos, or habits from Temporal, Restate, Celery or DBOS. This module is imported
only after a lookup has failed.
"""

import sys
from collections.abc import Iterable
from difflib import get_close_matches
from opcode import opname
from types import FrameType

NO_CONTEXT = (
    "perdure doesn't pass a context to handlers. Remove that parameter, call @step functions "
    "directly, and import what you need from perdure, such as `now` or `invocation`"
)
_SIMILARITY_MIN = 0.75  # anything lower suggests unrelated names
_ADVICE = {
    "sleep timer": "Use `await asyncio.sleep(seconds)`, which is durable in a handler. In a "
    "synchronous handler, use `sleep` from perdure.sync",
    "gather wait wait_for wait_completed as_completed select timeout group chord": "Use asyncio's "
    "`gather`, `wait` and `wait_for`, which are durable in a handler. In a synchronous handler, "
    "pass them to `wait` from perdure.sync",
    "ctx context Context ObjectContext ObjectSharedContext WorkflowContext "
    "WorkflowSharedContext": NO_CONTEXT,
    "activity execute_activity run_typed side_effect": "Decorate the function with @step, and "
    "call it from a handler",
    "transaction": "Use @step(once=...) for a database transaction that must commit exactly once",
    "task shared_task Task Celery DBOS Perdure": 'Create a service with `shop = Service("Shop")`, '
    "and decorate functions with @shop.handler. Put their side effects in @step functions",
    "workflow": "Use a handler of a `Service`, or subclass `Workflow` to run once per key",
    "VirtualObject Actor": "Subclass `Object`, and decorate its methods with @handler",
    "query": "Use @handler(shared=True) in an `Object` or `Workflow`",
    "Worker worker serve run launch": "Run your program with `perdure dev FILE`",
    "call send delay chain start_workflow execute_workflow": "In a handler, use `await other(...)` "
    "or `other.send(...)`. Elsewhere, use the `call` and `send` methods of a `Client`",
    "RetryPolicy RunOptions retry": "Use @step(retry=Retry(...))",
    "ApplicationError NonRetryableError": "Raise `TerminalError` to fail without a retry",
    "ActivityError": "Catch `StepFailed`",
    "cron crontab scheduled": 'Pass schedule="0 3 * * *" to the handler\'s decorator',
    "Queue": "Use a `Pool` to limit concurrency or rate",
    "AsyncResult WorkflowHandle": "Use the `Started` that `Client.send` returns",
    "SetWorkflowID": "Use `client.using(idempotency_key=...)`",
    "recv wait_condition": "Wait for a `signal`, a `promise` or an `awakeable`",
    "patched": "Use `changed`",
    "random": "Use `rng()`",
    "time": "Use `now()`",
    "Durable durable WorkflowEnvironment": "In tests, use the `durable` pytest fixture, or "
    "`Durable` from perdure.testing",
}


def explain_missing_name(module: str, name: str, caller: FrameType) -> Exception:
    """Returns the error to raise when the code in ``caller`` asks ``module`` for an unknown name.

    ``from ... import`` discards the message of an ``AttributeError``, so that statement gets the
    ``ImportError`` that Python would have raised in its place.
    """
    advice = _advise(module, name)
    is_import = opname[caller.f_code.co_code[caller.f_lasti]] == "IMPORT_FROM"
    # After an AttributeError, Python finds a submodule that is still being imported.
    if is_import and f"{module}.{name}" not in sys.modules:
        return ImportError(f"cannot import name {name!r} from {module!r}. {advice}", name=module)
    return AttributeError(f"module {module!r} has no attribute {name!r}. {advice}")


def _advise(module: str, name: str) -> str:
    if name in sys.modules["perdure"].__all__:
        return f"Use `from perdure import {name}`"
    if name in ("sync", "streams", "testing", "django"):
        return f"Use `import perdure.{name}`"
    for names, advice in _ADVICE.items():
        if name in names.split():
            return advice
    return _suggest(name, sys.modules[module].__all__)


def _suggest(name: str, exported: Iterable[str]) -> str:
    by_lower_case = {each.lower(): each for each in exported}
    if close := get_close_matches(name.lower(), by_lower_case, 1, _SIMILARITY_MIN):
        return f"Did you mean `{by_lower_case[close[0]]}`?"
    return "See docs/python/api.md for the available names"
