"""Compares the product's options and admin verbs with those that scenarios use.

Both sides are found by introspection, so a new option fails a test until it is either generated or
listed in ``NOT_GENERATED``.
"""

import inspect
from collections.abc import Callable, Iterable
from typing import Any, get_args

import msgspec
from tests.simulation.harness.product import program
from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.effects import stories
from tests.simulation.harness.product.generator import BULK_VERBS, SINGLE_VERBS

from perdure import App, Client, Handler
from perdure.admin.api.http.job_registry import Verb
from perdure.admin.api.invocations import inspection
from perdure.admin.api.operations import actions
from perdure.admin.api.reruns import rerun_routes
from perdure.node.config.model import RetentionConfig
from perdure.sdk.api.handler_options import HandlerOptions, ServiceOptions
from perdure.sdk.api.steps import StepOptions
from perdure.sdk.client.selection import Selection
from perdure.sdk.client.started import Handle

_ONE_STEP = "affects one step's attempts, and not the lifecycle of its invocation"
_REAL_TIME = "needs threads, processes or a database, which don't run in virtual time"
_CONNECTION = "concerns the connection, which the backend provides"
_SAME_ROUTINE = "calls the routine of the single verb, which is generated"
_MAXIMUM = "only shortens a period, before there is a call"

NOT_GENERATED = {
    "declared.abort_timeout": "needs a worker that freezes: see simulated_workers.py",
    "declared.concurrency": "limits a worker's steps: see simulated_workers.py",
    "declared.give_up": "needs a handler that keeps failing, and kills it",
    "declared.metadata": "has no effect, other than through the options that are stored in it",
    "declared.private": "only rejects requests, before there is a call",
    "declared.retry": "needs a handler that keeps failing; only steps fail here",
    "declared.sticky": "differs from a named host, which is generated, only in its first attempt",
    "declared.unique": "resolves to the same key as `using(unique=...)`, which is generated",
    "step.final": _ONE_STEP,
    "step.name": _ONE_STEP,
    "step.stall_timeout": _ONE_STEP,
    "step.once": _REAL_TIME,
    "step.process": _REAL_TIME,
    "step.thread": _REAL_TIME,
    "client.admin_url": _CONNECTION,
    "client.ca_file": _CONNECTION,
    "client.certificate_file": _CONNECTION,
    "client.http": _CONNECTION,
    "client.key_file": _CONNECTION,
    "client.timeout": _CONNECTION,
    "client.token": _CONNECTION,
    "erase.compact": "rewrites files, whereas the invariants look at rows",
    "erase.dry_run": "changes nothing",
    "erase.scope": "objects and workflows aren't called in scopes here",
    "rerun.force": "only overrides refusals that protect the ledger",
    "retry.dry_run": "changes nothing",
    "app.identity_keys": _CONNECTION,
    "app.inspection": "only decides who may use `single.inspect`",
    "single.inspect": "changes nothing, and replays in a thread, which doesn't run in virtual time",
    "single.move": "only changes a host: see tests/sdk/api/test_named_hosts.py",
    "single.preview": "changes nothing, and runs the same checks as the rerun",
    "bulk.purge-journal": _SAME_ROUTINE,
    "bulk.restart-as-new": _SAME_ROUTINE,
    "bulk.start": _SAME_ROUTINE,
    "retention.workflow_completion_ms": "is only the default of a workflow's own `retention`",
    "retention.journal_ms_max": _MAXIMUM,
    "retention.idempotency_ms_max": _MAXIMUM,
    "retention.workflow_completion_ms_max": _MAXIMUM,
}
"""What scenarios leave out, and why."""


def offered() -> set[str]:
    """Returns the product's public options and its admin verbs for invocations."""
    routes = [*actions.ROUTES, *rerun_routes.ROUTES, *inspection.ROUTES]
    return _qualify(
        declared=[*HandlerOptions.__struct_fields__, *ServiceOptions.__struct_fields__],
        step=StepOptions.__struct_fields__,
        call=[*_keywords(Handler.using), *_keywords(Client.using)],
        app=_keywords(App),
        client=_keywords(Client),
        erase=_keywords(Client.erase),
        rerun=_keywords(Handle.rerun),
        retry=_keywords(Selection.retry),
        single=[route.pattern.rpartition("/")[2] for route in routes],
        bulk=get_args(Verb),
        retention=RetentionConfig.__struct_fields__,
    )


def generated() -> set[str]:
    """Returns the options and verbs that scenarios use."""
    setup, release = s.Setup(), program.Release()
    by_handler = program.handler_options(setup, release).values()
    _, call_options, _ = program.program_for(setup, release).prepare(s.Call(1), "tenant")
    defaults = msgspec.structs.asdict(StepOptions())
    return _qualify(
        declared=[
            name for options in (*by_handler, program.workflow_options(setup)) for name in options
        ],
        step=[
            *(
                name
                for step in (program.work, program.post)
                for name, default in defaults.items()
                if getattr(step.options, name) != default
            ),
            *program.step_options(s.Exhaust(1)),
            "key_lifetime",  # the money family
        ],
        call=call_options,
        app=["codec"],
        client=["codec"],
        erase=["labels", "objects"],  # Erase
        rerun=s.Rerun.__struct_fields__,
        retry=[*stories.Retry.__struct_fields__, "include"],  # the effects family's repair
        single=[*SINGLE_VERBS, "restart-as-new"],  # Manage and Rerun
        bulk=[*BULK_VERBS, "signal", "continue"],  # Bulk, Answer and Retry
        retention=["journal_ms", "idempotency_ms", "failures_ms"],  # backends, the archive family
    )


def _keywords(function: Callable[..., Any]) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [each.name for each in parameters if each.kind is each.KEYWORD_ONLY]


def _qualify(**groups: Iterable[str]) -> set[str]:
    return {f"{group}.{name}" for group, names in groups.items() for name in names}
