"""Secret references of the form ``env:NAME`` or ``file:/path``.

Settings store only the reference, which keeps secrets out of the metadata store, logs and backups.
"""

import os
import re
from pathlib import Path

from perdure.core.secret import Secret
from perdure.core.text_files import read_bytes, to_utf8

SYNTAX = "env:NAME or file:/path"
_REFERENCE = re.compile(r"env:[A-Za-z_][A-Za-z0-9_]*|file:/.+", re.ASCII | re.DOTALL)


def check_reference(reference: str) -> str:
    """Returns ``reference`` after checking that it has the form ``env:NAME`` or ``file:/path``.

    Raises:
        ValueError: The reference is malformed. The error doesn't quote the input, because the user
            may have entered the secret itself.
    """
    if not _REFERENCE.fullmatch(reference):
        raise ValueError(
            f"specify a secret by its location ({SYNTAX}), so that perdure doesn't have to store it"
        )
    return reference


def read_secret(reference: str) -> Secret[str]:
    """Reads a secret from the environment variable or file that ``reference`` names.

    Secrets aren't cached, because they may be rotated at any time.

    Raises:
        ValueError: The secret is missing, empty or unreadable.
    """
    kind, _, place = reference.partition(":")
    if kind == "env":
        secret = os.environ.get(place, "")
        if not secret:
            raise ValueError(f"this node has no environment variable {place}: set it, and restart")
        return Secret(secret.strip())
    try:
        content = read_bytes(Path(place))
        secret = to_utf8(content).decode().strip()
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        raise ValueError(f"this node can't read {place}: {reason}") from error
    # A crash can leave a file full of zeros, which is a key that anyone could sign with.
    if not secret or not any(content):
        raise ValueError(f"{place} is empty: write the secret into it")
    return Secret(secret)
