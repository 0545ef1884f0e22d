"""Sets up span export. This module is imported only if a tracing endpoint is configured."""

import perdure
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.node.config.model import Config
from perdure.node.runtime.identity import Identity
from perdure.node.tracing import export, tracer


def open_tracing(
    config: Config, identity: Identity, clock: Clock, entropy: Entropy
) -> tuple[export.Tracing, tracer.Tracer]:
    """Starts exporting spans to ``tracing-endpoint``, and returns the exporter and a tracer."""
    assert config.tracing_endpoint is not None
    headers = [(name, value.reveal()) for name, value in config.tracing_headers]
    resource = {
        "service.name": "perdure",
        "service.namespace": identity.cluster,
        "service.instance.id": identity.node,
        "service.version": perdure.__version__,
    }
    tracing = export.start_tracing(config.tracing_endpoint, headers, resource)
    return tracing, tracer.Tracer(tracing.emit, clock, entropy, config.tracing_sample_ratio)
