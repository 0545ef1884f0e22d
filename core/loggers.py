"""Creates perdure's loggers, which stay enabled when a program configures logging.

By default, ``dictConfig`` and ``fileConfig`` disable every existing logger that they don't mention.
Programs import perdure before they call these functions, so no failure would ever be logged.
"""

import logging
import sys
from functools import cache


@cache
def get_logger(name: str) -> logging.Logger:
    """Returns the standard logger of that name, exempt from ``disable_existing_loggers``.

    Every other setting applies as usual, including an explicit assignment to ``disabled``.
    """
    logger = logging.getLogger(name)
    logger.__class__ = _exempt(type(logger))
    return logger


def _exempt(base: type) -> type[logging.Logger]:
    """Subclasses a logger's class, which the program may have chosen with ``setLoggerClass``."""

    def set_attribute(logger: logging.Logger, name: str, value: object) -> None:
        if name == "disabled" and sys._getframe(1).f_globals.get("__name__") == "logging.config":
            value = value and logger.disabled
        object.__setattr__(logger, name, value)

    return type(base.__name__, (base,), {"__setattr__": set_attribute})
