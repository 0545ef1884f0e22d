"""Converts request headers to a dictionary of strings.

Clients and proxies may repeat a header, and may send non-ASCII values.
"""

from perdure.web.codec_interface import Headers

# Single-valued headers. If one is repeated, only its first value is used.
_SINGLE = frozenset(
    {
        "access-control-request-method",
        "authorization",
        "content-length",
        "content-type",
        "from",
        "host",
        "idempotency-key",
        "if-modified-since",
        "if-unmodified-since",
        "max-forwards",
        "origin",
        "proxy-authorization",
        "referer",
        "traceparent",
        "user-agent",
        "x-restate-limit-key",
    }
)


def decode_text(value: bytes) -> str:
    """Decodes a header value as UTF-8, falling back to ISO 8859-1, which never fails."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def combine(headers: Headers) -> dict[str, str]:
    """Converts a header list to a dictionary of strings, merging repeated headers.

    Values are joined with commas (RFC 9110, 5.3), in the order received. Cookies, which HTTP/2 may
    split, are joined with semicolons (RFC 9113, 8.2.3). Single-valued headers, such as Host, keep
    only their first value.
    """
    fields: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1"), decode_text(raw_value)
        if name not in fields:
            fields[name] = value
        elif name not in _SINGLE:
            fields[name] += f"{'; ' if name == 'cookie' else ', '}{value}"
    return fields
