"""Re-exports ``StreamClosed`` under the module name used in pickles and results from 0.5.0."""

from perdure.sdk.api.stream_requests import StreamClosed

__all__ = ["StreamClosed"]
