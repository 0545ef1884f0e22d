"""The ``[tls]`` configuration table."""

from pathlib import Path

import msgspec

from perdure.node.config.modes import ALL_NODES, Risk
from perdure.node.config.setting_field import setting
from perdure.node.config.value_types import BOOLEAN, PATH, optional


class TlsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """TLS for the client-facing ports: the ingress, the admin API, and health checks and metrics.
    Connections between nodes are configured under `cluster`."""

    certificate_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES.guarding(Risk.INGRESS | Risk.ADMIN),
        "A PEM file containing this node's certificate chain. If you replace the files, new "
        "connections use them without a restart. With `none`, TLS is disabled.",
    )
    key_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A PEM file containing the private key for the certificate. The key must not be "
        "password-protected.",
    )
    client_authority_file: Path | None = setting(
        None,
        optional(PATH, "none"),
        ALL_NODES,
        "A PEM file containing the certificate authorities (CAs) that sign client certificates. "
        "Rules in `auth.access-file` determine each client's permissions. Clients without a "
        "certificate can still connect.",
    )
    required: bool | None = setting(
        None,
        optional(BOOLEAN, "auto"),
        ALL_NODES.guarding(Risk.INGRESS | Risk.ADMIN),
        "Which plain HTTP requests to reject once a certificate is configured. `auto` rejects "
        "those that come from another machine with an API key, token or session cookie. "
        "`true` rejects all except health checks, with status 400. `false` rejects none.",
    )
