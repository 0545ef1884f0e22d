"""The protocol extension that delays step retries while a pool is rate limited or on hold.

The worker requests a permit before each retry, and an attempt has at most one pending request. The
server advertises the extension with a ``POOLED`` frame, which older SDK releases ignore.
"""

POOLED = 0x03E4
"""Sent after the Start message if every step retry needs a permit."""

RATE_LIMITED = b"\x01"
"""The payload of ``POOLED`` if a pool has a rate limit. Otherwise the payload is empty."""

PERMIT_REQUEST = 0x03E5
"""Sent by the worker with a step's name to request a permit, or empty to withdraw the request."""

PERMIT = 0x03E6
"""An empty frame from the server that allows one retry."""
