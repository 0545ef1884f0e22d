"""How a worker's retries of steps count towards the rate limits and holds of pools.

This extends the service protocol. The server offers it with ``POOLED``, a frame that older releases
of the SDK ignore. An attempt has at most one pending request for a permit.
"""

POOLED = 0x03E4
"""The type of a frame after the Start message: each retry of a step needs a permit."""

RATE_LIMITED = b"\x01"
"""The payload of ``POOLED`` if a pool has a rate limit. Otherwise the payload is empty."""

PERMIT_REQUEST = 0x03E5
"""The type of a frame in the response. It has the step's name, or is empty to withdraw."""

PERMIT = 0x03E6
"""The type of an empty frame from the server, which allows one retry."""
