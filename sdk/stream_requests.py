"""Re-exports the ``StreamClosed`` exception under its old module name.

Pickles and results from version 0.5.0 still refer to this module.
"""

from perdure.sdk.api.stream_requests import StreamClosed

__all__ = ["StreamClosed"]
