"""Opens a node's audit log."""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import msgspec

from perdure.access.audit import PENDING_FILE, AuditedRequest
from perdure.access.audit_file import AuditFiles
from perdure.access.audit_log import AuditLog, HeadRegister
from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import AuditUnwritable
from perdure.core.executor import Executor
from perdure.node.config.enums import AuditDestination
from perdure.node.config.model import Config
from perdure.storage.disk import OsDisk

_FOLDER = "audit"


class HostProcess(Protocol):
    """The subset of ``server.host_process.HostProcess`` that the audit log needs."""

    @property
    def clock(self) -> Clock: ...

    @property
    def make_thread(self) -> Callable[[str], Executor]: ...


async def open_audit_log(
    config: Config,
    metadata: MetadataStore,
    process: HostProcess,
    entropy: Entropy,
    on_failure: Callable[[OSError], None],
) -> AuditLog:
    """Opens the node's audit log.

    The end of the log is recorded in the metadata store, so this waits until the store is
    available.
    """
    register = HeadRegister(metadata, config.node_name)
    head = await retry_until_available(
        register.read, "the end of the audit log", process.clock, entropy
    )
    echo = _write_to_stderr if config.audit.destination is AuditDestination.STDERR else len
    folder = config.base_dir / config.node_name / _FOLDER
    files = AuditFiles(folder, config.node_name, head, echo)
    threads = process.make_thread("audit"), process.make_thread("audit-reader")
    audit = AuditLog(files, threads, process.clock, register, on_failure)
    await _record_pending(audit, OsDisk(folder.parent))
    return audit


async def _record_pending(audit: AuditLog, disk: OsDisk) -> None:
    """Moves the request in ``PENDING_FILE``, if there is one, into the audit log.

    The file describes a change that couldn't be audited at the time, because the audit log can't be
    opened while the metadata store is unavailable.
    """
    if not disk.exists(PENDING_FILE):
        return
    audited = msgspec.json.decode(disk.read_file(PENDING_FILE), type=AuditedRequest)
    with suppress(AuditUnwritable):  # Shown in the node's status, and retried on the next start.
        audit.end(audited, await audit.begin(audited), 200)
        disk.remove(PENDING_FILE)


def _write_to_stderr(line: bytes) -> None:
    sys.stderr.write(line.decode())
    sys.stderr.flush()
