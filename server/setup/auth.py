"""Sets up authentication for a node's ports."""

from collections.abc import Iterator
from functools import partial

from perdure.access.authenticator import Authenticator
from perdure.access.file_digests import FileDigests
from perdure.access.last_used import KeyUse
from perdure.access.lazy_identities import LazyIdentities, Start
from perdure.access.port_auth import PortAuthenticators
from perdure.access.recorded_headers import RecordedHeaders
from perdure.access.register import Access, AuthMode, Port
from perdure.access.rules import Issuer
from perdure.access.store import AccessStore
from perdure.cluster.metadata.register_store import Registers
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.structured_logging import logger
from perdure.node.config.enums import MetricsAccess
from perdure.node.config.model import Config

log = logger("access")


def make_authenticators(
    config: Config, metadata: Registers, clock: Clock, entropy: Entropy, start: Start
) -> PortAuthenticators:
    """Creates the authenticators for the ingress and admin ports, and the metrics port if closed.

    Before the ports accept requests, the caller must load the API keys by awaiting ``store.load()``
    on the result. ``start`` is used to spawn background tasks.
    """
    digests = FileDigests(metadata, config.node_name) if config.is_clustered else None
    if config.auth.access_file is None:
        store = AccessStore(metadata, digests=digests)
    else:  # Imported only when needed, to keep startup fast.
        from perdure.access.access_file import AccessFile

        store = AccessStore(metadata, AccessFile(config.auth.access_file), digests)
        store.on_file_change = partial(_warn_about_ignored_entries, config)
    use = KeyUse(metadata, config.node_name, clock)
    ingress = Authenticator(
        Port.INGRESS,
        config.ingress.access,
        lambda: store.table,
        clock,
        is_local=config.ingress.bind_address.is_loopback,
        note_use=use.note,
    )
    admin = Authenticator(
        Port.ADMIN,
        config.admin.access,
        lambda: store.table,
        clock,
        is_local=config.admin.bind_address.is_loopback,
        sessions=lambda: store.sessions,
        note_use=use.note,
    )
    metrics = None
    if config.metrics_access is MetricsAccess.CLOSED:
        metrics = Authenticator(
            Port.METRICS,
            AuthMode.CLOSED,
            lambda: store.table,
            clock,
            is_local=False,
            note_use=use.note,
        )
    gates = [ingress, admin] if metrics is None else [ingress, admin, metrics]
    identities = LazyIdentities(gates, clock, entropy, start)
    store.on_change(lambda: identities.replace(store.table.access))
    headers = RecordedHeaders(config.ingress.headers_not_recorded)
    return PortAuthenticators(store, use, ingress, admin, identities, headers, metrics)


def _warn_about_ignored_entries(config: Config, access: Access) -> None:
    for notice in _find_ignored_entries(config, access):
        log.warning("access.file.ignored", notice=notice)


def _find_ignored_entries(config: Config, access: Access) -> Iterator[str]:
    for port, setting in ((Port.INGRESS, config.ingress.access), (Port.ADMIN, config.admin.access)):
        if setting is not AuthMode.AUTO and access.auth_mode(port) not in (AuthMode.AUTO, setting):
            yield f"doors.{port} is ignored: the setting {port}.access = {setting} overrides it"
    if access.certificates and config.tls.client_authority_file is None:
        yield "certificates.rules is ignored: it needs the setting tls.client-authority-file"
    for name, issuer in access.issuers.items():
        if issuer.client_id is not None:
            continue
        if issuer.client_secret_file is not None:
            yield f"issuers.{name}.client-secret-file is ignored: it needs client-id"
        if issuer.scope != Issuer(url="", audience="").scope:
            yield f"issuers.{name}.scope is ignored: it needs client-id"
