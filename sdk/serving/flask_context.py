"""Gives each attempt its own Flask application context, if the program pushed one at import.

Celery and RQ workers often push one, because they run one job at a time. Here, concurrent
invocations would inherit it, together with its ``g`` and its Flask-SQLAlchemy session.
"""

import sys
from collections.abc import Iterator
from typing import Any
from weakref import WeakSet

from perdure.sdk.api.middleware import Attempt, around_handlers, around_steps

# The contexts that were pushed at startup, and those that replace them in handlers.
_shared = WeakSet[Any]()


def separate_flask_contexts() -> None:
    """Prevents attempts from sharing the current application context, if there is one."""
    context = _find_context()
    # Test suites push a context around each test, in order to share its session.
    if context is None or context.app.testing:
        return
    _shared.add(context)
    for declared in (around_handlers, around_steps):
        if in_own_context not in declared:
            declared.insert(0, in_own_context)  # the program's middleware may set values in ``g``


def in_own_context(attempt: Attempt) -> Iterator[None]:
    """Replaces a shared context. A step's ``g`` starts with the values of its handler's."""
    inherited = _find_context()
    if inherited is None or inherited not in _shared:
        return
    with inherited.app.app_context() as context:
        if attempt.step:
            vars(context.g).update(vars(inherited.g))
        else:
            _shared.add(context)
        yield


def _find_context() -> Any:
    flask: Any = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return None
    names = vars(flask.globals)  # Flask 2.2 replaced the stack
    if "app_ctx" in names:
        return names["app_ctx"]._get_current_object()
    return names["_app_ctx_stack"].top
