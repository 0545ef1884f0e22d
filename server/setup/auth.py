"""Sets up authentication for a node's ports."""

from collections.abc import Callable, Iterator
from functools import partial

from perdure.access.authenticator import Authenticator
from perdure.access.file_digests import FileDigests
from perdure.access.last_used import KeyUse
from perdure.access.lazy_identities import LazyIdentities, Start
from perdure.access.port_auth import PortAuthenticators
from perdure.access.recorded_headers import RecordedHeaders
from perdure.access.register import Access, AuthMode, Port
from perdure.access.rules import Issuer
from perdure.access.sessions import Sessions
from perdure.access.store import AccessStore
from perdure.cluster.metadata.register_store import Registers
from perdure.core.entropy import Entropy
from perdure.core.structured_logging import logger
from perdure.node.config.enums import MetricsAccess
from perdure.node.config.model import Config
from perdure.server.host_process import HostProcess
from perdure.server.setup.access_advice import advise

log = logger("access")


def make_authenticators(
    config: Config, metadata: Registers, host: HostProcess, entropy: Entropy, start: Start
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
    use = KeyUse(metadata, config.node_name, host.clock)

    def make_gate(
        port: Port,
        setting: AuthMode,
        is_local: bool,
        sessions: Callable[[], Sessions] | None = None,
    ) -> Authenticator:
        advice = advise(
            port, setting, has_socket=host.has_operators, reads_settings=host.reads_settings
        )
        return Authenticator(
            port,
            setting,
            lambda: store.table,
            host.clock,
            is_local=is_local,
            sessions=sessions,
            note_use=use.note,
            prefers_tls=config.has_tls and config.tls.required is None,
            advice=advice,
        )

    ingress = make_gate(
        Port.INGRESS, config.ingress.access, config.ingress.bind_address.is_loopback
    )
    admin = make_gate(
        Port.ADMIN,
        config.admin.access,
        config.admin.bind_address.is_loopback,
        lambda: store.sessions,
    )
    metrics = None
    if config.metrics_access is MetricsAccess.CLOSED:
        metrics = make_gate(Port.METRICS, AuthMode.CLOSED, is_local=False)
    gates = [ingress, admin] if metrics is None else [ingress, admin, metrics]
    identities = LazyIdentities(gates, host.clock, entropy, start)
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
