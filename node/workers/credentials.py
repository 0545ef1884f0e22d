"""Decides whether a connected worker's credentials are still valid.

A blocked event loop can't answer a request for credentials, so silence alone doesn't disconnect a
worker. Instead, the credentials that it last presented are checked again.
"""

from collections.abc import Iterable
from contextlib import suppress

from perdure.access.authenticator import Authenticator, check_permission
from perdure.access.caller import ANONYMOUS, Caller
from perdure.access.evidence import CertificateEvidence
from perdure.access.permissions import Permission
from perdure.core.errors import (
    CredentialsMissing,
    CredentialsRefused,
    IssuerUnavailable,
    TooManyRequests,
)
from perdure.node.workers.connections import WorkerInfo
from perdure.web.exchange import Exchange


class WorkerCredentials:
    """Tracks the credentials behind one connection of a worker that runs ``services``."""

    def __init__(self, gate: Authenticator, worker: WorkerInfo, services: Iterable[str]) -> None:
        self._gate = gate
        self._services = tuple(services)
        self._name, self._evidence = worker.caller, worker.evidence
        # TLS ends at the relaying node, so the worker can't show its certificate to this one.
        self._can_present = not (
            worker.is_relayed and isinstance(worker.evidence, CertificateEvidence)
        )

    def check(self, request: Exchange | None) -> None:
        """Checks the credentials in ``request``, or the previous ones if there is no request.

        Raises:
            PerdureError: The worker may no longer stay connected.
        """
        caller = None
        if request is not None and self._can_present:
            # Credentials that can't be verified now are no better and no worse than silence.
            with suppress(IssuerUnavailable, TooManyRequests):
                caller = self._gate.admit(request)
        if caller is ANONYMOUS:
            raise CredentialsMissing("the worker no longer has a valid API key")
        if caller is not None:
            self._name, self._evidence = caller.name, caller.evidence
        if self._evidence is not None:
            caller = self._gate.recheck(self._evidence)
        if caller is None:
            self._check_name()
        else:
            check_connect(caller, self._services)

    def _check_name(self) -> None:
        """Checks a worker for which a proxy gave only a name."""
        kind, _, name = self._name.partition("/")
        if kind != "key" or not self._gate.has_key(name):
            raise CredentialsRefused(
                f"the worker's credentials ({self._name}) can no longer be verified"
            )


def check_connect(caller: Caller, services: Iterable[str]) -> None:
    """Checks that a caller may connect as a worker for ``services``.

    Raises:
        RightMissing: The caller lacks the ``connect`` permission for one of the services.
    """
    for service in services:
        check_permission(caller, Permission.CONNECT, service)
