"""Decides whether a call comes from a handler's own code, rather than from a library."""

from functools import lru_cache
from types import FrameType

from perdure.sdk.source_location import is_users

# Nothing that happens within these modules affects the handler. They exclude the decorators and
# instrumentation of tracing libraries, which wrap the program's own calls.
_QUIET_MODULES = (
    *("importlib.", "logging.", "platform.", "perdure.sdk.runtime.payloads."),
    *("loguru._handler.", "structlog._base.", "opentelemetry.sdk.", "opentelemetry.exporter."),
    *("sentry_sdk.client.", "sentry_sdk.transport."),
)
_LOOP = "perdure.sdk.runtime.loop"

_packages = set[str]()


def add_program(module: str) -> None:
    """Counts a module's package as the program's own code, even if it is in ``site-packages``."""
    if (package := module.partition(".")[0]) not in _packages and package != "perdure":
        _packages.add(package)
        is_program.cache_clear()


@lru_cache(maxsize=4096)
def is_program(module: object, file: object) -> bool:
    """Returns whether the module with this ``__name__`` and file is the program's own."""
    return isinstance(file, str) and (str(module).partition(".")[0] in _packages or is_users(file))


def is_program_frame(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return not file.startswith("<") and is_program(frame.f_globals.get("__name__"), file)


def is_own_call(frame: FrameType | None) -> bool:
    """Returns whether a frame is the program's, and no logger, tracer or import has called it."""
    return frame is not None and is_program_frame(frame) and not is_quiet(frame)


def is_quiet(frame: FrameType | None) -> bool:
    """Returns whether a frame runs on behalf of logging, tracing, an import or a payload codec."""
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if module == _LOOP and frame.f_code.co_name == "run_until_idle":
            break  # the other frames aren't the handler's
        if _is_quiet_module(module):
            return True
        frame = frame.f_back
    return False


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def package_of(frame: FrameType) -> str:
    return module_of(frame).partition(".")[0]


@lru_cache(maxsize=4096)
def _is_quiet_module(module: object) -> bool:
    return f"{module}.".startswith(_QUIET_MODULES)
