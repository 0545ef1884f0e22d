"""Detects rejected connections between nodes, and unusable or expiring certificates."""

from collections.abc import Iterator
from datetime import UTC, datetime

from perdure.admin.problems.certificates import CertificateExpiry
from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.problem_types import Problem, Severity
from perdure.core.errors import IdentityConflict, IncompatibleNode, NotAuthenticated, WrongCluster
from perdure.core.limits import CERTIFICATE_EXPIRY_DAYS

_DAY_MS = 86_400_000
_RENEW = "renew it: nodes reload changed files without a restart"
# Advice by error code. Rejections with other codes are transient, and aren't reported.
_REJECTED_ADVICE = {
    WrongCluster.code: "that process uses the settings or data directory of another "
    "cluster: correct them, or stop it",
    NotAuthenticated.code: "all nodes need the same cluster.secret-file, and certificates from "
    "the same authority: compare the files, then restart the node that differs",
    IdentityConflict.code: "a data directory was copied, and two processes use it: stop the copy",
    IncompatibleNode.code: "upgrade the node with the older release",
}


def connection_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields warnings about rejected connections to or from peers, ignoring transient causes."""
    name = status.name_of(status.seen_by)
    for rejection in status.refusals:
        if rejection.code in _REJECTED_ADVICE:
            peer = (
                status.name_of(rejection.node) if rejection.node is not None else rejection.address
            )
            yield Problem(
                Severity.WARNING,
                f"connections between {name} and {peer} are rejected: {rejection.reason}",
                certificate_advice(rejection.reason, peer, name)
                or _REJECTED_ADVICE[rejection.code],
                nodes=(peer,) if rejection.node is not None else (),
            )


def certificate_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields a problem for each local certificate that is unusable, expired or about to expire."""
    name = status.name_of(status.seen_by)
    for fault in status.findings.certificate_faults:
        yield Problem(
            Severity.CRITICAL,
            f"{name} can't use the new files for {fault.setting}, and is still using the previous "
            f"certificate: {fault.reason}",
            "fix the files: nodes reload changed files without a restart",
        )
    for expiry in status.findings.certificates:
        if expiry.left_ms < CERTIFICATE_EXPIRY_DAYS * _DAY_MS:
            yield _of_expiry(name, expiry)


def certificate_advice(reason: str, peer: str, name: str = "this node") -> str | None:
    """Returns advice for a failed TLS handshake, or None if the reason isn't recognized."""
    if "alert certificate expired" in reason.lower().replace("_", " "):  # sent by the peer
        return f"renew the certificate of {name}: nodes reload changed files without a restart"
    if "certificate has expired" in reason:
        return (
            f"renew the certificate of {peer}, or the CA certificate: nodes reload changed files "
            "without a restart"
        )
    if "certificate is not yet valid" in reason:
        return f"compare the clocks on {name} and {peer}"
    return None


def _of_expiry(name: str, expiry: CertificateExpiry) -> Problem:
    date = f"{datetime.fromtimestamp(expiry.expires_at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
    file = f"{expiry.setting} {expiry.path} of {name}"
    if expiry.left_ms <= 0:
        what = f"{file} expired on {date}: new connections that use it are rejected"
        return Problem(Severity.CRITICAL, what, _RENEW)
    days = expiry.left_ms // _DAY_MS
    what = f"{file} expires in {days} day{'s' * (days != 1)}, on {date}"
    return Problem(Severity.WARNING, what, _RENEW)
