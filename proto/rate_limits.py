"""How the server tells perdure's SDK that an invocation's retries are rate-limited.

This extends the service protocol. Older releases of the SDK ignore the frame.
"""

RATE_LIMITED = 0x03E4
"""The type of an empty frame after the Start message: leave retries to the server if possible."""
