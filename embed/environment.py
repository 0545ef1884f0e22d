"""The server's settings in an embedded engine, which ignores those in environment variables."""

import os
from collections.abc import Sequence

from msgspec.structs import replace

from perdure.core.variables import find_node_variables
from perdure.node.config.model import Config
from perdure.node.config.modes import Mode, Risk
from perdure.node.config.value_types import HEADER_NAMES
from perdure.sdk.own_log import log as _log


def check_environment(exposure: Risk) -> None:
    """Warns about server settings in environment variables, which ``Embedded`` won't apply.

    ``exposure`` says which risks apply to this engine: starting with an empty data directory, or
    listening on the ingress or admin port.

    Raises:
        InvalidConfiguration: Ignoring a setting would lose data or leave a port unprotected.
    """
    environment = {name: os.environ[name] for name in find_node_variables(os.environ)}
    if not environment:
        return
    from perdure.node.config.ignored_settings import check_ignored
    from perdure.node.config.loader import load

    loaded = load(environment=environment, is_lenient=True)
    for notice in check_ignored(loaded, Mode.EMBEDDED, exposure):
        _log.warning("%s", notice)


def with_recorded_credentials(config: Config, names: str | Sequence[str]) -> Config:
    """Returns ``config`` with ``ingress.recorded-credentials`` set."""
    parsed = HEADER_NAMES.parse(names if isinstance(names, str) else list(names))
    return replace(config, ingress=replace(config.ingress, recorded_credentials=parsed))
