"""Reads secrets from where a setting says. The setting names the place, never the secret."""

import os
import re
from pathlib import Path

from perdure.core.secret import Secret
from perdure.core.text_files import read_utf8

SYNTAX = "env:NAME or file:/path"
_REFERENCE = re.compile(r"env:[A-Za-z_][A-Za-z0-9_]*|file:/.+", re.ASCII | re.DOTALL)


def check_reference(reference: str) -> str:
    """Returns the reference to a secret, if it is one.

    Raises:
        ValueError: it is something else, perhaps the secret itself. So the message doesn't show it.
    """
    if not _REFERENCE.fullmatch(reference):
        raise ValueError(
            f"specify a secret by its location ({SYNTAX}), so that perdure doesn't have to store it"
        )
    return reference


def read_secret(reference: str) -> Secret[str]:
    """Returns the secret at a place. It may change at any time, so it is read for each use.

    Raises:
        ValueError: there is none. The message names the place.
    """
    kind, _, place = reference.partition(":")
    if kind == "env":
        secret = os.environ.get(place, "")
        if not secret:
            raise ValueError(f"this node has no environment variable {place}: set it, and restart")
        return Secret(secret.strip())
    try:
        secret = read_utf8(Path(place)).decode().strip()
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        raise ValueError(f"this node can't read {place}: {reason}") from error
    if not secret:
        raise ValueError(f"{place} is empty: write the secret into it")
    return Secret(secret)
