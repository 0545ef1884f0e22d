"""Converts between the display names and the object keys of stream subscriptions.

For example, the subscription ``chat/archive`` has the key ``chat/__ds/subscriptions/archive``,
which is also its URL path relative to the streams endpoint. It can follow streams under its root,
``chat/``.
"""

from perdure.node.registry.calls import HANDLER_PREFIX

SERVICE = "perdure.Subscriptions"
_SUBSCRIPTIONS = "__ds/subscriptions/"


def subscription_key(name: str) -> str:
    """Converts a display name to an object key."""
    root = root_of(name)
    return f"{root}{_SUBSCRIPTIONS}{name[len(root) :]}"


def subscription_name(key: str) -> str:
    """Converts an object key to a display name."""
    root, _, id = key.rpartition(_SUBSCRIPTIONS)
    return root + id


def root_of(name: str) -> str:
    """Returns the path prefix of the streams that a subscription can follow."""
    return name[: name.rfind("/") + 1]


def id_of(key: str) -> str:
    """Returns a subscription's ID within its root."""
    return key.rpartition("/")[2]


def without_path(url: str) -> str:
    """Redacts the path of a consumer's URL, because it often contains a secret."""
    if url.startswith(HANDLER_PREFIX) or not url:
        return url
    return "/".join([*url.split("/")[:3], "…"])
