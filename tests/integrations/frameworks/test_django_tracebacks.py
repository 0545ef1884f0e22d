"""A failed task's traceback is withheld from keys that may only call."""

from datetime import UTC, datetime

from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.django import TaskFailed
from perdure.engine.tables.invocations import Failure, Target
from perdure.node.ingress.tracebacks import visible_failure
from perdure.sdk.serialization.error_codec import from_failure, to_failure


def test_caller_receives_the_error_without_its_traceback():
    started_at = datetime(2026, 1, 1, tzinfo=UTC)
    sent = to_failure(
        TaskFailed(
            "no",
            exception="builtins.KeyError",
            traceback="source",
            started_at=started_at,
            workers=[],
        )
    )
    stored = Failure(sent.code, sent.message, tuple(sent.metadata.items()))
    target = Target(service="DjangoTask", handler="run", key="shop.tasks.pay", kind=1)
    shown = visible_failure(stored, Caller("key/shop", [make_grant("caller")]), target)
    error = from_failure(sent._replace(metadata=dict(shown.metadata)))
    assert (type(error), error.traceback, error.started_at) == (TaskFailed, "", started_at)
    assert error.caused_by(KeyError)
