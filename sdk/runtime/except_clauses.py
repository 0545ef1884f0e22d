"""Tells an ``except`` clause from a ``finally`` block, which look the same at run time.

The source file may already contain the next release, so only the bytecode can be trusted.
"""

import dis
from itertools import pairwise
from typing import Any


def is_caught(error: BaseException) -> bool:
    """Returns whether an ``except`` clause is handling the current exception.

    Otherwise, it is only passing through a ``finally`` block or a context manager's exit.
    """
    if error.__traceback__ is None:
        return False
    frame = error.__traceback__.tb_frame  # the outermost one that the exception has reached
    bytecode: Any = dis.Bytecode(frame.f_code)

    def find_handler(offset: int | None) -> int | None:
        entries = bytecode.exception_entries if offset is not None else ()
        return next((each.target for each in entries if each.start <= offset < each.end), None)

    # Each block is identified by the handler that restores the previous exception after it.
    blocks: dict[int, int | None] = {}
    clauses = set[int | None]()
    for first, second in pairwise(each for each in bytecode if each.opname != "NOP"):
        if first.opname == "PUSH_EXC_INFO":
            blocks[first.offset] = find_handler(first.offset)
        is_bare = (first.opname, second.opname) == ("PUSH_EXC_INFO", "POP_TOP")
        if is_bare or first.opname == "CHECK_EXC_MATCH":
            clauses.add(find_handler(first.offset))
    handler = find_handler(frame.f_lasti)
    while handler is not None and handler not in blocks.values():
        handler = find_handler(blocks.get(handler, handler))  # skips a block that wasn't entered
    return handler in clauses
