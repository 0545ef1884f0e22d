"""Runs any of the object stores that backups are tested against."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.storage.azurite import azurite_server, make_azure_container
from tests.storage.destination import Destination
from tests.storage.gcs_imitation import gcs_imitation, make_gcs_bucket
from tests.storage.minio import MINIO_CREDENTIALS, minio_server
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.storage.seaweedfs import seaweedfs_server

from perdure.node.config.model import SnapshotsConfig
from perdure.node.runtime.snapshot_setup import _open_destination
from perdure.storage.object_store import ObjectStore

STORES = ("directory", "seaweedfs", "minio", "azurite", "gcs-imitation")


@contextmanager
def running_store(kind: str, folder: Path) -> Generator[Destination]:
    """Runs one of ``STORES`` or moto in ``folder``, and yields an empty destination."""
    match kind:
        case "directory":
            yield Destination(folder.as_uri())
        case "moto":
            with moto_server() as url:
                yield _make_s3_bucket(url, CREDENTIALS)
        case "seaweedfs":
            with seaweedfs_server(folder) as url:
                yield _make_s3_bucket(url, CREDENTIALS)
        case "minio":
            with minio_server(folder) as url:
                yield _make_s3_bucket(url, MINIO_CREDENTIALS)
        case "azurite":
            with azurite_server(folder) as url:
                yield make_azure_container(url)
        case "gcs-imitation":
            with gcs_imitation() as url:
                yield make_gcs_bucket(url)
        case _:
            raise ValueError(f"unknown store: {kind}")


def open_client(destination: Destination, monkeypatch: pytest.MonkeyPatch) -> ObjectStore:
    """Returns the client that a node would use for a destination, without encryption."""
    for name, value in destination.environment.items():
        monkeypatch.setenv(name, value)
    config = SnapshotsConfig(endpoint_url=destination.endpoint_url, path_style=True)
    return _open_destination(config, destination.url)


def _make_s3_bucket(endpoint_url: str, credentials: dict[str, str]) -> Destination:
    options = make_bucket(endpoint_url, credentials)
    return Destination(f"s3://{options.bucket}/{options.prefix}", credentials, endpoint_url)
