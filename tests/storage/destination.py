"""Describes a place for backups in the same way for every kind of object store."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Destination:
    """A prefix in a bucket, or a directory, with everything that a node needs to use it."""

    url: str
    environment: dict[str, str] = field(default_factory=dict[str, str])
    """The provider's variables. They always include a key, so no metadata service is asked."""
    endpoint_url: str | None = None
    """The ``snapshots.endpoint_url`` setting, which only S3 has."""
