"""Invocation rows and invoker sessions in each status that the admin API reports."""

from perdure.core.ids import make_invocation_id
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Invoked,
    Progress,
    Source,
    SourceKind,
    Spec,
    Target,
)
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.session.session_statistics import SessionStatistics

ME, OTHER = make_invocation_id(1, 1), make_invocation_id(2, 2)
TARGET = Target("Cart", "pay", "4711", HandlerKind.EXCLUSIVE)
SPEC = Spec(1, TARGET, Source(SourceKind.INGRESS), None, 1_000, 9_000, None, 500, 0)
PROGRESS = Progress(3, 2, None, 2_000, 1_500, 0, False)
REFUSED = AttemptFailure(500, "connection\n  refused", command_index=2, command_name="charge")


def session(**changes: object) -> SessionStatistics:
    """Returns a session whose seventh attempt runs."""
    fields: dict[str, object] = {
        **dict.fromkeys(SessionStatistics.__struct_fields__, None),
        "is_running": True,
        "is_backing_off": False,
        "attempts": 7,
        "last_start_at_ms": 2_500,
        "next_retry_at_ms": 8_000,
        "is_held_back": False,
    }
    return SessionStatistics(**{**fields, **changes})  # type: ignore[arg-type]


INVOKED = Invoked(SPEC, PROGRESS, 5)
BACKING_OFF = session(is_running=False, is_backing_off=True, failure=REFUSED)


def completed(is_success: bool) -> Completed:
    return Completed(SPEC, PROGRESS, 2_600, is_success)
