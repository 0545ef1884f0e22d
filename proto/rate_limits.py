"""The protocol extension that delays step retries while a pool is rate limited or on hold.

The worker requests a permit before each retry, and an attempt has at most one pending request. The
server advertises the extension with a ``POOLED`` frame.
"""

RATE_LIMITED = b"\x01"
"""The payload of ``POOLED`` if a pool has a rate limit. Otherwise the payload is empty."""
