"""Opens the snapshot destination, for commands that work without a node."""

import click
from msgspec.structs import replace

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.resolution import ResolvedConfig
from perdure.storage.object_store import ObjectStore


def open_destination(
    loaded: ResolvedConfig, destination: str | None, option: str = "--destination"
) -> ObjectStore:
    """Opens the URL that was given as ``option``, or else the configured destination."""
    from perdure.node.config.values import parse_destination
    from perdure.node.runtime.snapshot_setup import open_store

    config = loaded.config.snapshots
    if destination is not None:
        try:
            config = replace(config, destination=parse_destination(destination))
        except ValueError as error:
            raise click.UsageError(f"{option} {destination}: {error}") from error
    store = open_store(config)
    if store is None:
        raise InvalidConfiguration(
            "no destination is set: use --destination s3://bucket/prefix, or set "
            "snapshots.destination"
        )
    return store
