"""Detects when a call's result is discarded immediately, as in the statement ``charge()``.

The check depends only on the caller's bytecode, so every replay gets the same answer. Reference
counts would be unreliable, because debuggers and tracebacks change them.
"""

import dis
from functools import lru_cache
from types import CodeType, FrameType

# When these call a function, its result goes to the iterator's consumer instead of the statement.
_MAPPERS = ("map", "starmap")


def is_discarded(frame: FrameType | None) -> bool:
    """Returns whether the code that called into the SDK discards the return value.

    The search starts at ``frame`` and skips the SDK's own frames. If the caller just returns the
    value, as a decorator does, the next frame up is checked.
    """
    while frame is not None and frame.f_globals.get("__name__", "").startswith("perdure."):
        frame = frame.f_back
    while frame is not None:
        consumer = _find_consumers(frame.f_code).get(frame.f_lasti)
        if consumer != "RETURN_VALUE":
            return consumer == "POP_TOP"
        frame = frame.f_back
    return False


@lru_cache(maxsize=1024)
def _find_consumers(code: CodeType) -> dict[int, str]:
    """Finds the instruction that consumes the result of each call in ``code``.

    Returns ``{call_offset: opcode_name}``. For example, ``"POP_TOP"`` means that the result is
    discarded.
    """
    instructions = [*dis.get_instructions(code)]
    indexes = {instruction.offset: index for index, instruction in enumerate(instructions)}
    consumers = dict[int, str]()
    has_mapper = False
    for index, instruction in enumerate(instructions):
        name = instruction.opname
        if name == "POP_TOP" or name.startswith(("STORE_", "RETURN_")):  # a statement ends
            has_mapper = False
        elif name.startswith("LOAD_") and instruction.opcode in dis.hasname:
            has_mapper |= instruction.argval in _MAPPERS
        elif name.startswith("CALL") and not has_mapper:
            # Once the interpreter has optimized a call, the frame may point at the call's inline
            # cache or, in Python 3.11, at its PRECALL.
            previous, following = instructions[index - 1], instructions[index + 1]
            start = previous.offset if previous.opname == "PRECALL" else instruction.offset
            consumer = following
            while consumer.opname == "JUMP_FORWARD":  # out of a conditional expression
                consumer = instructions[indexes[consumer.argval]]
            consumers |= dict.fromkeys(range(start, following.offset, 2), consumer.opname)
    return consumers
