"""Measures how deeply JSON is nested, without recursion."""

from array import array
from itertools import accumulate

from perdure.core.limits import INPUT_DEPTH_MAX

_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # 1 and -1, as signed bytes
_OTHERS = bytes(set(range(256)) - set(b'[{]}"'))


def check_depth(content: bytes) -> None:
    """Raises ``ValueError`` if JSON has over ``INPUT_DEPTH_MAX`` levels of arrays and objects."""
    if _is_too_deep(content):
        raise ValueError(f"the JSON is nested too deeply. The limit is {INPUT_DEPTH_MAX} levels")


def _is_too_deep(content: bytes) -> bool:
    if len(content) <= INPUT_DEPTH_MAX or not content.lstrip().startswith((b"[", b"{")):
        return False
    if b"\\" in content:
        content = content.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = content.translate(_STEPS, _OTHERS)
    if marks.count(1) <= INPUT_DEPTH_MAX:
        return False
    # Most strings contain no brackets, and removing those first makes the split much cheaper.
    steps = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    return max(accumulate(array("b", steps)), default=0) > INPUT_DEPTH_MAX
