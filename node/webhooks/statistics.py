"""Metrics for hooks and incoming webhooks."""

from collections import Counter

import msgspec

Counts = Counter[tuple[str, str]]


class WebhookStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of hook events, deliveries and incoming webhook requests since startup."""

    # Emitted events, by hook and event type.
    events: Counts
    # Outgoing requests, by hook and outcome.
    deliveries: Counts
    # Incoming requests, by webhook and outcome.
    received: Counts
