"""Determines the addresses that a node advertises, and validates its cluster ports."""

from perdure.cluster.protocol.membership import Addresses
from perdure.core.errors import InvalidConfiguration
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config, advertised
from perdure.node.config.values import PORT_MAX

log = logger("cluster")


def advertised_addresses(config: Config) -> Addresses:
    """Returns the advertised addresses of this node's cluster, ingress and admin ports.

    Raises:
        InvalidConfiguration: There is no address at which other nodes could connect.
    """
    ingress, admin = (
        advertised(
            port.advertised_address,
            port.bind_address,
            port.bind_address.port,
            has_tls=config.has_tls,
        )
        for port in (config.ingress, config.admin)
    )
    return Addresses(fabric=advertised_cluster_address(config), ingress=ingress, admin=admin)


def advertised_cluster_address(config: Config) -> str:
    """Returns the address at which other nodes connect to this node.

    In order of preference, this is ``cluster.advertised-address``, the node's entry in
    ``cluster.members``, or its bind address.

    Raises:
        InvalidConfiguration: The only candidate is a wildcard bind address.
    """
    cluster, name = config.cluster, config.node_name
    if cluster.advertised_address is not None:
        return cluster.advertised_address
    members = dict(cluster.members)
    if name in members:
        return members[name]
    bind = cluster.bind_address
    if bind.reachable_host != bind.host:
        hint = f", or check the spelling of {name!r}: cluster.members lists {', '.join(members)}"
        raise InvalidConfiguration(
            f"other nodes can't connect to cluster.bind-address {bind}: set "
            f"cluster.advertised-address{hint if members else ''}"
        )
    for listed, address in members.items():
        if address == str(bind):  # this node replaces another one, or its name is misspelt
            log.warning("cluster.name.unlisted", node=name, listed=listed, address=address)
    return str(bind)


def check_ports(config: Config) -> None:
    """Validates the ports that other nodes connect to.

    Every node needs a fixed cluster port. A node listed in ``cluster.members`` also needs the next
    port number, for metadata traffic.

    Raises:
        InvalidConfiguration: The cluster port is 0, or the metadata port is out of range or
            assigned to another listener.
    """
    bind = config.cluster.bind_address
    if bind.port == 0:
        raise InvalidConfiguration(
            f"cluster.bind-address {bind} has no fixed port, so other nodes can't find this one: "
            "set a port"
        )
    if config.node_name not in dict(config.cluster.members):
        return
    if bind.port == PORT_MAX:
        raise InvalidConfiguration(
            f"cluster.bind-address {bind} leaves no port for the metadata, which uses the next "
            "higher port: choose a lower port"
        )
    listeners = {
        "bind-address": config.bind_address,
        "ingress.bind-address": config.ingress.bind_address,
        "admin.bind-address": config.admin.bind_address,
    }
    for key, address in listeners.items():
        if address.port == bind.port + 1 and address.overlaps(bind):
            raise InvalidConfiguration(
                f"{key} {address} is used by this node's metadata, which uses the port after "
                f"cluster.bind-address {bind}: choose another port"
            )
