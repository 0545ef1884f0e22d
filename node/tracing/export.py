"""Starts and stops the export of spans."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from perdure.core.errors import InvalidConfiguration
from perdure.core.executor import Executor, SingleThreadExecutor, run_in_executor
from perdure.core.structured_logging import logger
from perdure.node.tracing.spans import Span, Value

log = logger("traces")


class Sink(Protocol):
    """The exporter of spans (otlp.py)."""

    def emit(self, span: Span) -> None: ...

    @property
    def problem(self) -> str:
        """The reason why the last spans were lost, or ""."""
        ...

    def close(self) -> None:
        """Sends queued spans; may block for a while."""
        ...


class Tracing:
    """An exporter of spans, and the thread on which it is closed."""

    def __init__(self, sink: Sink, closing: Executor) -> None:
        self._sink = sink
        self._closing = closing
        self.emit: Callable[[Span], None] = sink.emit

    @property
    def problem(self) -> str:
        """The reason why the last spans were lost, or ""."""
        return self._sink.problem

    async def aclose(self, *, is_clean: bool) -> None:
        """Sends queued spans, unless the process must end quickly."""
        if is_clean:
            await run_in_executor(self._closing, self._sink.close)
        self._closing.close()


def start_tracing(
    endpoint: str, headers: Sequence[tuple[str, str]], resource: Mapping[str, Value]
) -> Tracing:
    """Starts the export of spans to a collector.

    Raises:
        InvalidConfiguration: the OpenTelemetry libraries are not installed.
    """
    try:
        from perdure.node.tracing import otlp
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] not in ("opentelemetry", "requests"):
            raise
        raise InvalidConfiguration(
            f"tracing-endpoint is set, but {error.name} is not installed: "
            "pip install 'perdure[traces]', or remove the setting"
        ) from error
    log.info("traces.started", endpoint=endpoint)
    return Tracing(otlp.open_sink(endpoint, headers, resource), SingleThreadExecutor("traces"))
