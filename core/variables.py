"""Determines which ``PERDURE_…`` environment variables configure a node.

Workers and embedded engines also use this, to warn about variables that they ignore.
"""

import re
from collections.abc import Mapping

PREFIX = "PERDURE_"
CONFIG_VARIABLE = "PERDURE_CONFIG"
IMAGE_VARIABLE = "_PERDURE_IMAGE"
"""Set by deploy/Dockerfile, so that the image is recognized even if its defaults are overridden."""
# Variables for the command line, clients and workers, without the prefix.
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
# Variables that Kubernetes sets for a Service named "perdure", such as PERDURE_PORT.
_OF_PLATFORMS = r"(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_[0-9]+_(TCP|UDP|SCTP)(_\w+)?)"
# Defaults that deploy/Dockerfile sets for every command.
_OF_IMAGE = {
    "PERDURE_BASE_DIR": "/var/lib/perdure",
    "PERDURE_BIND_IP": "*",
    "PERDURE_LOG_FORMAT": "json",
}


def find_node_variables(environment: Mapping[str, str]) -> list[str]:
    """Returns the sorted names of the ``PERDURE_…`` variables that would configure a node.

    The Docker image's defaults are left out, because the user didn't set them.
    """
    defaults = _OF_IMAGE if _OF_IMAGE.keys() <= environment.keys() else {}
    return sorted(
        name
        for name, text in environment.items()
        if name.startswith(PREFIX) and is_node_variable(name.removeprefix(PREFIX))
        if text != defaults.get(name)
    )


def is_node_variable(stem: str) -> bool:
    """Returns whether the variable ``PERDURE_<stem>`` is meant to configure a node.

    All variables are, except for client settings and Kubernetes service variables.
    """
    return stem not in _OF_CLIENTS and not is_platform_variable(stem)


def is_platform_variable(stem: str) -> bool:
    """Returns whether ``PERDURE_<stem>`` looks like a Kubernetes service variable."""
    return re.fullmatch(_OF_PLATFORMS, stem, re.ASCII) is not None
