"""Describes a place for backups in the same way for every kind of object store."""

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class Destination:
    """A prefix in a bucket, or a directory, with everything that a node needs to use it."""

    url: str
    environment: dict[str, str] = field(default_factory=dict[str, str])
    """The provider's variables. They always include a key, so no metadata service is asked."""
    endpoint_url: str | None = None
    """The address of the store's server. A directory has none."""

    @property
    def settings(self) -> dict[str, str]:
        """All the variables that make a node or a command use this destination."""
        settings = {**self.environment, "PERDURE_SNAPSHOTS__DESTINATION": self.url}
        if self.url.startswith("s3:") and self.endpoint_url:
            settings["PERDURE_SNAPSHOTS__ENDPOINT_URL"] = self.endpoint_url
            settings["PERDURE_SNAPSHOTS__PATH_STYLE"] = "true"
        return settings

    def below(self, name: str) -> "Destination":
        """Returns a destination in a folder of this one."""
        return replace(self, url=f"{self.url}/{name}")

    def through(self, proxy_url: str) -> "Destination":
        """Returns the same destination, reached through a proxy."""
        assert self.endpoint_url is not None
        environment = {
            name: value.replace(self.endpoint_url, proxy_url)
            for name, value in self.environment.items()
        }
        return Destination(self.url, environment, proxy_url)
