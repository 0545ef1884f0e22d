"""Recognizes requests that have crossed a network without TLS."""

from functools import lru_cache
from ipaddress import ip_address

from perdure.web.exchange import Exchange


def is_plaintext_from_elsewhere(exchange: Exchange) -> bool:
    """Returns whether a request came from another machine over plain HTTP.

    A client that connects to one of its own machine's addresses has that address itself.
    """
    if exchange.get_extra_info("ssl_object") is not None:
        return False
    match exchange.get_extra_info("peername"), exchange.get_extra_info("sockname"):
        case (str(peer), *_), (str(own), *_):
            return peer != own and not _is_loopback(peer)
        case _:  # a Unix socket, a client in this process, or a worker that another node relays
            return False


@lru_cache(maxsize=64)
def _is_loopback(host: str) -> bool:
    return ip_address(host.removeprefix("::ffff:") if "." in host else host).is_loopback
