"""Writes files that only their owner may read."""

import os
from pathlib import Path

import click

from perdure.storage.disk import sync_descriptor

_PRIVATE = 0o600


def write_private(file: Path, content: bytes) -> None:
    """Creates a file that only its owner may read. A failed write leaves no file behind.

    Raises:
        click.ClickException: The file already exists, or can't be written.
    """
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _PRIVATE)
    except FileExistsError:
        raise click.ClickException(f"{file} already exists: choose another name") from None
    except OSError as error:
        raise click.ClickException(f"can't write {file}: {error.strerror}") from error
    try:
        with os.fdopen(descriptor, "wb") as target:
            target.write(content)
            target.flush()
            sync_descriptor(target.fileno())
    except OSError as error:
        file.unlink()  # an incomplete file could be mistaken for a complete one
        raise click.ClickException(f"can't write {file}: {error.strerror}") from error
