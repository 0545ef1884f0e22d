"""Opens the snapshot destination, for commands that work without a node."""

from urllib.parse import urlsplit

import click
from msgspec.structs import replace

from perdure.cli.output import print_warning
from perdure.core.errors import InvalidConfiguration
from perdure.core.secret import redact_refused
from perdure.node.config.resolution import ResolvedConfig
from perdure.storage.object_store import ObjectStore

_S3_SETTINGS = (
    *("snapshots.endpoint-url", "snapshots.region"),
    *("snapshots.path-style", "snapshots.aws-profile"),
)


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
            message = f"{option} {redact_refused(destination)}: {error}"
            raise click.UsageError(message) from error
    store = open_store(config)
    if store is None:
        raise InvalidConfiguration(
            "no destination is set: use --destination with a URL such as s3://bucket/prefix, or "
            "set snapshots.destination"
        )
    _warn_of_s3_settings(loaded, config.destination or "")
    return store


def _warn_of_s3_settings(loaded: ResolvedConfig, url: str) -> None:
    """Warns of settings that seem to configure a Google Cloud or Azure store, but don't."""
    from perdure.storage.cloud_store import CLOUD_SCHEMES

    if urlsplit(url).scheme not in CLOUD_SCHEMES:
        return
    for setting, value, source in loaded.rows():
        if setting.key in _S3_SETTINGS and value != setting.default:
            print_warning(
                f"{setting.key} ({source.name}) is ignored for {url}: it applies only to s3://"
            )
