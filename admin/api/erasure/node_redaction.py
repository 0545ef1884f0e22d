"""The part of an erasure that runs on every node, for the data outside its tables."""

from collections.abc import Container, Mapping
from urllib.parse import unquote

from perdure.access.audit import ERASED_TEXT
from perdure.admin.api.erasure.missed_erasures import ErasureCatchUp
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.job_registry import JobStatus
from perdure.core.errors import PartitionUnavailable


async def redact_locally(
    context: Context, erased: Container[str], lsns: Mapping[str, int], delay_ms: int
) -> int:
    """Clears this node's caches, redacts its jobs and audit log, and schedules its scrub.

    Returns the number of redacted audit lines. ``Redaction`` describes ``lsns`` and ``delay_ms``.

    Raises:
        PartitionUnavailable, AuditUnwritable: The disk is full or has failed.
    """
    # Cached responses quote errors and step names, which may contain any of the erased data.
    context.shared.clear()
    context.scans.clear()
    context.failure_scans.clear()
    context.activity.history.forget_examples()
    for job in context.jobs.jobs.values():
        _redact_job(job.status, erased)
    partitions = range(context.gateway.partition_count)
    positions = {each: lsn for each in partitions if (lsn := lsns.get(str(each)))}
    try:
        await context.scrubber.adopt(positions, delay_ms)
    except OSError as error:
        raise PartitionUnavailable(f"the scrub request can't be stored: {error}") from error
    return await context.audit.redact(erased) if context.audit is not None else 0


async def follow_missed_erasures(context: Context) -> None:
    """Applies the erasures that this cluster node misses, until cancelled."""
    plane = context.cluster.control_plane
    assert plane is not None

    def removed() -> list[int]:
        return [id for id, node in plane.membership.nodes.items() if node.is_removed]

    async def redact(erased: Container[str], lsns: Mapping[str, int], delay_ms: int) -> None:
        # A later erasure may have reached this node first, and its scrub must not be set back.
        known = {str(each): scrub.lsn for each, scrub in context.scrubber.scrubs().items()}
        latest = {each: max(lsn, known.get(each, 0)) for each, lsn in lsns.items()}
        await redact_locally(context, erased, latest, delay_ms)

    await ErasureCatchUp(
        context.metadata, context.runtime.identity.node_id, removed, redact
    ).follow()


def _redact_job(status: JobStatus, erased: Container[str]) -> None:
    """Removes erased keys and label values from a job's filter."""

    def is_erased(text: str) -> bool:
        label_values = (unquote(pair.partition("=")[2]) for pair in text.split(","))
        return text in erased or any(value in erased for value in label_values)

    status.filter = {
        name: ERASED_TEXT if is_erased(text) else text for name, text in status.filter.items()
    }
