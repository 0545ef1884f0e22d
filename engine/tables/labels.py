"""The index of invocations by label.

| table | key | row |
| --- | --- | --- |
| ``labels`` | hash of name and value, creation time, id | 0 |

Keys in the ``statuses`` and ``targets`` indexes also end with the creation time and id, so all
three indexes list invocations in the same order.
"""

from hashlib import blake2b

from perdure.core.ids import InvocationId

LABEL_PREFIX_BYTES = 16


def label_prefix(name: str, value: str) -> bytes:
    """Returns the index key prefix shared by all invocations with the given label."""
    return blake2b(f"{name}={value}".encode(), digest_size=LABEL_PREFIX_BYTES).digest()


def label_key(label: tuple[str, str], created_at_ms: int, invocation: InvocationId) -> bytes:
    """Returns the key under which an invocation is indexed by ``label``, a (name, value) pair."""
    return label_prefix(*label) + created_at_ms.to_bytes(8) + invocation
