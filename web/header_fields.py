"""Request headers as text, each name once.

Clients and proxies may send a header in several lines, and text beyond ASCII in them.
"""

from perdure.web.codec_interface import Headers

# Headers with one value. If there are several lines, the first one counts.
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
    """Returns a header's value as text: UTF-8, or else ISO 8859-1, which has any byte."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def combine(headers: Headers) -> dict[str, str]:
    """Returns each header once, in the order received.

    The values of several lines are a list with commas (RFC 9110, 5.3). Cookies are separated by
    semicolons: HTTP/2 may split them (RFC 9113, 8.2.3).
    """
    fields: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1"), decode_text(raw_value)
        if name not in fields:
            fields[name] = value
        elif name not in _SINGLE:
            fields[name] += f"{'; ' if name == 'cookie' else ', '}{value}"
    return fields
