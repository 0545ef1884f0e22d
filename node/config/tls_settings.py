"""Settings of TLS on the ports of a node. Pure."""

from pathlib import Path

import msgspec

from perdure.node.config.modes import ALL_NODES, Risk
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import BOOLEAN, PATH, optional


class TlsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """TLS on the ports for clients: ingress, admin API, and health and metrics. Connections between
    nodes have settings under `cluster`."""

    certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES.guarding(Risk.INGRESS | Risk.ADMIN),
        "PEM file with the certificate chain of this node. New connections use changed files "
        "without a restart. `none`: the ports have no TLS.",
    )
    key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "PEM file with the private key of the certificate, without a password.",
    )
    client_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "PEM file with the authorities that sign client certificates. Rules in `auth.access-file` "
        "say what their owners may do. Clients without a certificate can still connect.",
    )
    required: bool = setting(
        False,
        BOOLEAN,
        ALL_NODES.guarding(Risk.INGRESS | Risk.ADMIN),
        "Refuse requests without TLS with status 400, except health checks. `false`: the ports "
        "accept both.",
    )
