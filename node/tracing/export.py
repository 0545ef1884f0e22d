"""Starts and stops the span exporter, importing OpenTelemetry only when it is needed."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from perdure.core.errors import InvalidConfiguration
from perdure.core.executor import Executor, SingleThreadExecutor, run_in_executor
from perdure.core.structured_logging import logger
from perdure.node.tracing.spans import Span, Value

log = logger("traces")


class Sink(Protocol):
    """The destination for finished spans. The ``otlp`` module has the implementation."""

    def emit(self, span: Span) -> None: ...

    @property
    def problem(self) -> str:
        """An error message if the last export failed, or an empty string otherwise."""
        ...

    def close(self) -> None:
        """Flushes queued spans and stops exporting. This may block."""
        ...


class Tracing:
    """A handle through which the node emits spans and shuts down the exporter."""

    def __init__(self, sink: Sink, closing: Executor) -> None:
        self._sink = sink
        self._closing = closing
        self.emit: Callable[[Span], None] = sink.emit

    @property
    def problem(self) -> str:
        """An error message if the last export failed, or an empty string otherwise."""
        return self._sink.problem

    async def aclose(self, *, is_clean: bool) -> None:
        """Stops tracing. Queued spans are flushed only on a clean shutdown."""
        if is_clean:
            await run_in_executor(self._closing, self._sink.close)
        self._closing.close()


def start_tracing(
    endpoint: str, headers: Sequence[tuple[str, str]], resource: Mapping[str, Value]
) -> Tracing:
    """Starts exporting spans to a collector.

    Raises:
        InvalidConfiguration: The OpenTelemetry libraries are not installed.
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
