"""Converts between the display names and the object keys of stream subscriptions.

For example, the subscription ``chat/archive`` has the key ``chat/__ds/subscriptions/archive``. The
key is also a URL path, relative to the streams endpoint. This subscription can follow any stream
under ``chat/``, its *root*.
"""

SERVICE = "perdure.Subscriptions"
_SUBSCRIPTIONS = "__ds/subscriptions/"


def subscription_key(name: str) -> str:
    """Returns a subscription's virtual object key, given a name such as ``chat/archive``."""
    root = root_of(name)
    return f"{root}{_SUBSCRIPTIONS}{name[len(root) :]}"


def subscription_name(key: str) -> str:
    """Returns a subscription's name, such as ``chat/archive``, given its virtual object key."""
    root, _, id = key.rpartition(_SUBSCRIPTIONS)
    return root + id


def root_of(name: str) -> str:
    """Returns the prefix of the streams that a subscription can follow.

    For example, the subscription ``chat/log`` can follow the streams under ``chat/``.
    """
    return name[: name.rfind("/") + 1]


def id_of(key: str) -> str:
    """Returns a subscription's ID, which is the last path segment of its key."""
    return key.rpartition("/")[2]
