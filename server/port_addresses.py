"""Chooses the addresses at which a node's workers reach its ingress and admin API."""

from collections.abc import Mapping

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.processes.own_server import ServerAddresses
from perdure.node.config.model import AdminConfig, Config, IngressConfig, advertised
from perdure.node.config.values import Address


def find_addresses(config: Config, ports: Mapping[Listener, int]) -> ServerAddresses:
    """Returns a node's addresses. ``ports`` has the ports that are bound already."""
    ingress_port = ports.get(Listener.INGRESS, config.ingress.bind_address.port)
    admin_port = ports.get(Listener.ADMIN, config.admin.bind_address.port)
    local_admin = _local_url(config, config.admin, admin_port)
    bind = config.admin.bind_address
    if config.admin.advertised_address is not None:
        admin = config.admin.advertised_address
    elif bind.is_loopback:
        admin = local_admin
    elif bind.reachable_host != bind.host:
        admin = f":{admin_port}"
    else:
        admin = advertised(None, bind, admin_port, has_tls=config.has_tls)
    return ServerAddresses(
        local_ingress=_local_url(config, config.ingress, ingress_port),
        local_admin=local_admin,
        admin=admin.rstrip("/"),
    )


def _local_url(config: Config, listener: IngressConfig | AdminConfig, port: int) -> str:
    """Returns the URL of a port for the node's own machine.

    An advertised address may be a proxy or a container's published port, which the machine can't
    always reach. It is used only if TLS is required, because the certificate is for that name.
    """
    bind = listener.bind_address
    if config.tls.required:
        return advertised(listener.advertised_address, bind, port, has_tls=True).rstrip("/")
    return f"http://{Address(bind.reachable_host, port)}"
