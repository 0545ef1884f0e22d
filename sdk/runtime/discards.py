"""Detects when a call's result is discarded immediately, as in the statement ``charge()``.

The check depends only on the caller's bytecode, so every replay gets the same answer. Reference
counts would be unreliable, because debuggers and tracebacks change them.
"""

import dis
from enum import Enum, auto
from functools import lru_cache
from types import CodeType, FrameType

# When these call a function, its result goes to the iterator's consumer instead of the statement.
_MAPPERS = ("map", "starmap")
# Instructions are grouped by what they do to the stack. Each entry is the prefix of a name.
_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD")
_WITHOUT_RESULT = (
    *("DELETE_", "END_FOR", "EXTENDED_ARG", "FOR_ITER", "NOP", "NOT_TAKEN", "POP_", "STORE_"),
    *_JUMPS,
)
_WITHOUT_OPERAND = (
    *("BUILD_", "LOAD_CLOSURE", "LOAD_CO", "LOAD_DEREF", "LOAD_FAST", "LOAD_GLOBAL"),
    *("LOAD_SMALL_INT", "PUSH_NULL"),
)


class _Fate(Enum):
    """What a function does with a value."""

    DISCARDED = auto()
    RETURNED = auto()
    USED = auto()  # also the answer in case of doubt


def is_discarded(frame: FrameType | None) -> bool:
    """Returns whether the code that called into the SDK discards the return value.

    The search starts at ``frame`` and skips the SDK's own frames. If the caller just returns the
    value, as a decorator does, the next frame up is checked.
    """
    while frame is not None and frame.f_globals.get("__name__", "").startswith("perdure."):
        frame = frame.f_back
    while frame is not None:
        fate = _find_fate(frame.f_code, frame.f_lasti)
        if fate is not _Fate.RETURNED:
            return fate is _Fate.DISCARDED
        frame = frame.f_back
    return False


@lru_cache(maxsize=4096)
def _find_fate(code: CodeType, offset: int) -> _Fate:
    """Returns what ``code`` does with the result of the call at ``offset``."""
    instructions = [*dis.get_instructions(code)]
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
            if start <= offset < following.offset:
                if following.opname == "STORE_FAST":
                    return _follow_variable(instructions, following.argval)
                return _follow_value(instructions, index + 1)
    return _Fate.USED


def _follow_variable(instructions: list[dis.Instruction], variable: str) -> _Fate:
    """Returns ``RETURNED`` if a local variable is read only in order to return it."""
    fates = set[_Fate]()
    for index, instruction in enumerate(instructions):
        if "LOAD_FAST" in instruction.opname:
            if instruction.argval == variable:
                fates.add(_follow_value(instructions, index + 1))
            elif isinstance(instruction.argval, tuple) and variable in instruction.argval:
                return _Fate.USED
    return _Fate.RETURNED if fates == {_Fate.RETURNED} else _Fate.USED


def _follow_value(instructions: list[dis.Instruction], first: int) -> _Fate:
    """Follows the value on top of the stack along every path from the instruction ``first``.

    A return value stays on the stack while the function leaves its ``with`` blocks and loops, and
    runs its ``finally`` blocks. ``depth`` is the number of items above the value.
    """
    indexes = {instruction.offset: index for index, instruction in enumerate(instructions)}
    fates, paths, visited = set[_Fate](), [(first, 0)], set[int]()
    while paths:
        index, depth = paths.pop()
        instruction = instructions[index]
        name = instruction.opname
        if index in visited or "RAISE" in name:
            continue
        visited.add(index)
        if depth == 0 and name in ("POP_TOP", "RETURN_VALUE"):
            fates.add(_Fate.DISCARDED if name == "POP_TOP" else _Fate.RETURNED)
            continue
        successors = [] if name.startswith(_JUMPS) else [(index + 1, False)]
        if instruction.opcode in dis.hasjrel:
            successors.append((indexes[instruction.argval], True))
        for successor, is_jump in successors:
            new_depth = _depth_after(instruction, depth, is_jump)
            if new_depth is None:
                return _Fate.USED
            paths.append((successor, new_depth))
    return fates.pop() if len(fates) == 1 else _Fate.USED


def _depth_after(instruction: dis.Instruction, depth: int, is_jump: bool) -> int | None:
    """Returns a value's stack depth after an instruction, or None if it may be an operand."""
    name = instruction.opname
    if name == "SWAP":
        other: int = instruction.argval - 1
        return {0: other, other: 0}.get(depth, depth)
    if name.startswith("RETURN_") or (name == "COPY" and instruction.argval - 1 == depth):
        return None
    new_depth = depth + dis.stack_effect(instruction.opcode, instruction.arg, jump=is_jump)
    if name.startswith(_WITHOUT_RESULT) and "LOAD" not in name:
        return new_depth if new_depth >= 0 else None
    is_untouched = new_depth > 0 and (depth > 0 or name.startswith(_WITHOUT_OPERAND))
    return new_depth if is_untouched else None
