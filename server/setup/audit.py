"""Opens the audit log of a node as its configuration says."""

import sys
from collections.abc import Callable
from typing import Protocol

from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.executor import Executor
from perdure.node.access.audit_file import AuditFiles
from perdure.node.access.audit_log import AuditLog, HeadRegister
from perdure.node.config.enums import AuditDestination
from perdure.node.config.model import Config

_FOLDER = "audit"


class HostProcess(Protocol):
    """Clock and threads of the process."""

    @property
    def clock(self) -> Clock: ...

    @property
    def make_thread(self) -> Callable[[str], Executor]: ...


async def open_audit_log(
    config: Config, metadata: MetadataStore, process: HostProcess, entropy: Entropy
) -> AuditLog:
    """Returns the audit log. Waits until the metadata has its published end."""
    register = HeadRegister(metadata, config.node_name)
    head = await retry_until_available(
        register.read, "the end of the audit log", process.clock, entropy
    )
    echo = _write_to_stderr if config.audit.destination is AuditDestination.STDERR else len
    folder = config.base_dir / config.node_name / _FOLDER
    files = AuditFiles(folder, config.node_name, head, echo)
    threads = process.make_thread("audit"), process.make_thread("audit-reader")
    return AuditLog(files, threads, process.clock, register)


def _write_to_stderr(line: bytes) -> None:
    sys.stderr.write(line.decode())
    sys.stderr.flush()
