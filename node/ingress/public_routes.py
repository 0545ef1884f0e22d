"""Routes that are exempt from API keys, because they are public or authorized in another way."""

from perdure.node.ingress.routes import HEALTH_PATHS, normalize
from perdure.node.ingress.stream_requests import has_token, is_for_worker
from perdure.web.exchange import Exchange

WEBHOOKS = "/perdure/webhooks/"
CONNECT = "/perdure/connect"
READ = ("GET", "HEAD")


def is_free(exchange: Exchange) -> bool:
    """Returns whether a request may omit credentials on a port that requires authentication."""
    if has_token(exchange.target) or is_for_worker(exchange.target):
        return True  # The invocation or subscription verifies the token.
    if exchange.target.startswith((WEBHOOKS, CONNECT)):
        return True  # Webhooks are signed, and the connect endpoint does its own check.
    is_health = normalize(exchange.target).partition("?")[0] in HEALTH_PATHS
    return exchange.method == "OPTIONS" or (is_health and exchange.method in READ)
