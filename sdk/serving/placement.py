"""Workers that serve only some of a program's services: ``perdure run shop.py --only Gpu``.

Each selection of services is registered as a separate version, such as ``1a2b+Gpu``. No special
routing is needed. The server already sends each call to a version that has both the service and a
worker.
"""

from collections.abc import Iterable
from hashlib import sha256

from perdure.sdk.serving.app import App
from perdure.sdk.serving.program import UnusableProgram

HOSTNAME_VARIABLE = "PERDURE_HOSTNAME"
"""Overrides the host name that a worker reports. Sticky invocations are routed by host name."""
ZONE_VARIABLE = "PERDURE_ZONE"
"""Sets a worker's zone. Leaders prefer workers in their own zone."""

_VERSION_MAX = 128  # the server's limit
_DIGITS = 12


def select_services(app: App, options: Iterable[str]) -> tuple[str, ...]:
    """Returns the sorted names of the services that the ``--only`` options select.

    Returns an empty tuple if the worker should serve all of the program's services.

    Raises:
        UnusableProgram: One of the names isn't a service of the program.
    """
    given = {name.strip() for option in options for name in option.split(",")}
    names = {name for each in given for name in app.service_groups.get(each, [each])}
    if unknown := sorted(names - app.services.keys()):
        raise UnusableProgram(
            f"--only: the program has no service {unknown[0]!r}. Its services are "
            f"{', '.join(sorted(app.services))}"
        )
    return () if names == app.services.keys() else tuple(sorted(names))


def version_with(version: str, services: Iterable[str]) -> str:
    """Appends the services selected with ``--only`` to a program's version, as in ``1a2b+Gpu``.

    A result that exceeds the server's length limit is truncated, with a hash added for uniqueness.
    """
    full = f"{version}+{','.join(services)}"
    if len(full) <= _VERSION_MAX:
        return full
    digest = sha256(full.encode()).hexdigest()[:_DIGITS]
    return f"{full[: _VERSION_MAX - _DIGITS - 1]}~{digest}"
