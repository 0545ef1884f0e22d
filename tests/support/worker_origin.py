"""The origin that a connected worker is addressed by."""

from perdure.web.request_stream import Origin

ORIGIN = Origin("http", "v1.shop.connected.invalid", 80, "HTTP/2.0")
