"""Derives the metadata member's addresses and security settings from the node's configuration."""

from collections.abc import Mapping

from perdure.cluster.metadata.raft.member_process import MemberSettings
from perdure.cluster.transport.authentication import TlsFiles
from perdure.cluster.transport.port_security import PortSecurity
from perdure.core.errors import InvalidConfiguration
from perdure.node.config.model import Config
from perdure.node.config.values import Address, parse_address


def tls_files(config: Config) -> TlsFiles | None:
    """Returns the TLS files for connections between nodes, or None if TLS isn't configured.

    Raises:
        InvalidConfiguration: The TLS settings are incomplete.
    """
    files = (
        config.cluster.tls_certificate_file,
        config.cluster.tls_key_file,
        config.cluster.tls_authority_file,
    )
    if files == (None, None, None):
        if config.cluster.tls_allowed_names or config.cluster.tls_server_name:
            raise InvalidConfiguration(
                "cluster.tls-allowed-names and tls-server-name need certificates: set "
                "cluster.tls-certificate-file, tls-key-file and tls-authority-file, too"
            )
        return None
    certificate, key, authority = files
    if certificate is None or key is None or authority is None:
        raise InvalidConfiguration(
            "cluster.tls-certificate-file, tls-key-file and tls-authority-file must be used "
            "together: set all three, or none"
        )
    return TlsFiles(
        certificate=certificate,
        key=key,
        authority=authority,
        server_name=config.cluster.tls_server_name or "",
    )


def port_security(config: Config) -> PortSecurity:
    """Returns the security settings for connections between nodes.

    Raises:
        InvalidConfiguration: Only some of the TLS files are set.
    """
    cluster = config.cluster
    return PortSecurity(
        secret_file=str(cluster.secret_file) if cluster.secret_file else None,
        other_secret_file=str(cluster.other_secret_file) if cluster.other_secret_file else None,
        tls=tls_files(config),
        is_encrypted=cluster.encryption,
        is_insecure=cluster.insecure,
    )


def member_settings(
    config: Config, security: PortSecurity, folder: str, members: Mapping[int, str]
) -> MemberSettings:
    """Returns the settings for this node's metadata member.

    The member shares ``security`` with the node's cluster port. ``members`` maps member numbers to
    node addresses. Each member listens one port above its node.
    """
    return MemberSettings(
        folder=folder,
        listen=member_listen_address(config),
        members={number: member_address(at) for number, at in members.items()},
        cluster_name=config.cluster_name,
        security=security,
        allowed_names=list(config.cluster.tls_allowed_names),
        log_level=config.log_level.value,
        log_format=config.log_format.value,
    )


def member_listen_address(config: Config) -> str:
    """Returns the address at which this node's metadata member listens."""
    return listen_address(_next_port(config.cluster.bind_address))


def member_address(node_address: str) -> str:
    """Returns a node's metadata member address: the same host, with the port one higher."""
    return str(_next_port(parse_address(node_address)))


def listen_address(address: Address) -> str:
    """Formats an address as ``host:port``, or ``:port`` for all IPv4 and IPv6 interfaces."""
    return str(address) if address.listen_host else f":{address.port}"


def _next_port(address: Address) -> Address:
    return Address(address.host, address.port + 1)
