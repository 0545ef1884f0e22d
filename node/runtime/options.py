"""Derives the runtime's options from the node's configuration."""

import perdure
from perdure.node.config.model import Config
from perdure.node.runtime.interfaces import RuntimeOptions


def runtime_options(config: Config) -> RuntimeOptions:
    return RuntimeOptions(
        slots=config.invoker.concurrent_invocations_max,
        software=perdure.__version__,
        additional_headers=tuple(
            (name.lower().encode(), value.reveal().encode())
            for name, value in config.invoker.additional_request_headers
        ),
        message_bytes_max=config.invoker.message_bytes_max,
        journal_entries_max=config.invoker.journal_entries_max,
        missing_host_timeout_ms=config.invoker.missing_host_timeout_ms,
        is_read_only=config.read_only,
        holds_upgrade=config.hold_upgrade,
        comparison_ms=config.worker.log_verify_interval_ms,
    )
