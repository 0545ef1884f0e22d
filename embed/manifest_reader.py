"""Parses, validates and adapts the manifest of an embedded node's services."""

import msgspec

from perdure.node.registry.discovery_protocol import (
    DiscoveryOutcome,
    Endpoint,
    ManifestFound,
    RetryDiscovery,
    check_response,
)
from perdure.node.registry.manifest import Discovered
from perdure.node.registry.model import Registry
from perdure.node.runtime.service_registration import check_discovered
from perdure.node.schedules.declared import without_declarations

# The last result, with everything that it depends on. Each test with the ``durable`` fixture starts
# a node, usually for the same program. Nodes can share a result, because a registry is immutable.
_last: tuple[object, ManifestFound] | None = None


class ManifestReader(msgspec.Struct, frozen=True):
    """Reads a manifest that is about to be added to ``registry``. See ``EmbeddedNode``."""

    registry: Registry
    has_schedules: bool
    allows_private: bool

    def read(self, endpoint: Endpoint, outcome: DiscoveryOutcome) -> ManifestFound | RetryDiscovery:
        """Returns the services to register, or ``RetryDiscovery`` after a transient failure.

        Raises:
            PerdureError: The manifest is invalid.
        """
        global _last
        inputs, last = (self, endpoint, outcome), _last
        if last is not None and last[0] == inputs:
            return last[1]
        found = check_response(endpoint, outcome)
        if isinstance(found, ManifestFound):
            check_discovered(found.discovered, self.registry)
            found = msgspec.structs.replace(found, discovered=self._adapt(found.discovered))
            _last = inputs, found
        return found

    def _adapt(self, discovered: Discovered) -> Discovered:
        if not self.has_schedules:
            discovered = without_declarations(discovered)
        return _as_public(discovered) if self.allows_private else discovered


def _as_public(discovered: Discovered) -> Discovered:
    replace = msgspec.structs.replace
    services = (
        replace(
            service,
            public=True,
            handlers={name: replace(each, public=None) for name, each in service.handlers.items()},
        )
        for service in discovered.services
    )
    return replace(discovered, services=tuple(services))
