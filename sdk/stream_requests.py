"""Re-exports ``StreamClosed`` under its old module name.

Pickles and results that were written by version 0.5.0 still refer to it by that name.
"""

from perdure.sdk.api.stream_requests import StreamClosed

__all__ = ["StreamClosed"]
