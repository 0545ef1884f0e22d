"""Warns when handlers or steps use a Flask application context that was pushed at import.

Celery and RQ workers often push one, because they run one job at a time. Here, concurrent
invocations inherit it, together with its ``g`` and its Flask-SQLAlchemy session. Only using the
context is reported, so a program whose steps get their own contexts sees no warning.
"""

import sys
from typing import Any

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.logs import invocation_id
from perdure.sdk.source_location import find_user_code


@isolating_check()
def watch_flask_context() -> None:
    """Arranges for a warning when an invocation first uses the current application context."""
    flask: Any = sys.modules.get("flask")
    # Test suites routinely push a context around each test.
    if flask is None or not flask.has_app_context() or flask.current_app.testing:
        return
    context = flask.globals.app_ctx._get_current_object()
    original: Any = type(context)
    if original.__module__ == __name__:  # another application is already watching it
        return

    def read(self: Any, name: str) -> Any:
        if name in ("app", "g") and invocation_id.get():
            self.__class__ = original
            warn_of_mistake(
                "flask-context",
                f"{find_user_code()} uses a Flask application context that was pushed at startup. "
                "Concurrent invocations share its `g` and its database session, so one can discard "
                "another's writes. Remove the `push()`, and declare a @step_middleware that runs "
                "`with app.app_context(): yield`",
            )
        return original.__getattribute__(self, name)

    context.__class__ = type(original.__name__, (original,), {"__getattribute__": read})
