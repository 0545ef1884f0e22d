"""Names and statistics of a node's HTTP listeners."""

from enum import Enum
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:  # an embedded node has no ports
    from perdure.web.server import ServerStatistics


class Listener(Enum):
    """Identifies one of a node's HTTP listeners."""

    INGRESS = "ingress"
    ADMIN = "admin"
    NODE = "node"


class ListenerStatistics(msgspec.Struct, frozen=True):
    """A listener's bound address, advertised URL and server statistics."""

    name: Listener
    address: str
    url: str
    statistics: "ServerStatistics"
