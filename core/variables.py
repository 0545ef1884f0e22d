"""Tells which ``PERDURE_…`` environment variables configure a node. Pure.

Workers and embedded engines need to know this too, in order to warn that they ignore them.
"""

import re
from collections.abc import Mapping

PREFIX = "PERDURE_"
CONFIG_VARIABLE = "PERDURE_CONFIG"
# Variables of commands, clients and workers, without the prefix.
_OF_CLIENTS = frozenset(
    {
        "ADMIN_URL",
        "INGRESS_URL",
        "AUTH_TOKEN",
        "AUTH_TOKEN_FILE",
        "CA_FILE",
        "CONCURRENCY",
        "FAILURE_LOG_LINES",
        "HOSTNAME",
        "INSPECTION",
        "LIFELINE",
        "ZONE",
    }
)
# Variables that Kubernetes sets for a service with the name of the prefix, such as PERDURE_PORT.
_OF_PLATFORMS = r"(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_[0-9]+_(TCP|UDP|SCTP)(_\w+)?)"
# What deploy/Dockerfile sets, whichever command the container runs.
_OF_IMAGE = {
    "PERDURE_BASE_DIR": "/var/lib/perdure",
    "PERDURE_BIND_IP": "*",
    "PERDURE_LOG_FORMAT": "json",
}


def find_node_variables(environment: Mapping[str, str]) -> list[str]:
    """Returns the sorted names of the variables that a user has set for a node."""
    defaults = _OF_IMAGE if _OF_IMAGE.keys() <= environment.keys() else {}
    return sorted(
        name
        for name, text in environment.items()
        if name.startswith(PREFIX) and is_node_variable(name.removeprefix(PREFIX))
        if text != defaults.get(name)
    )


def is_node_variable(stem: str) -> bool:
    """True if ``PERDURE_<stem>`` isn't meant for a client or set by the platform."""
    return stem not in _OF_CLIENTS and not is_platform_variable(stem)


def is_platform_variable(stem: str) -> bool:
    """True if Kubernetes sets such a variable for a service with the name of the prefix."""
    return re.fullmatch(_OF_PLATFORMS, stem, re.ASCII) is not None
