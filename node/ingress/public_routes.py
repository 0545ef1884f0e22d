"""Requests that need no API key at a closed port: something else decides about them. Pure."""

from perdure.node.ingress.routes import HEALTH_PATHS, normalize
from perdure.node.ingress.stream_requests import has_token, is_for_worker
from perdure.web.exchange import Exchange

WEBHOOKS = "/perdure/webhooks/"
CONNECT = "/perdure/connect"
READ = ("GET", "HEAD")


def is_free(exchange: Exchange) -> bool:
    """Returns whether callers without credentials may send a request to a closed port."""
    if has_token(exchange.target) or is_for_worker(exchange.target):
        return True  # an invocation or a subscription checks the token
    if exchange.target.startswith((WEBHOOKS, CONNECT)):
        return True  # the signature is checked instead; the endpoint refuses strangers itself
    is_health = normalize(exchange.target).partition("?")[0] in HEALTH_PATHS
    return exchange.method == "OPTIONS" or (is_health and exchange.method in READ)
