"""Estimates the depth of a statement's syntax tree without building it.

DataFusion limits nested parentheses, but not chains such as ``a OR b OR …``, which it parses in a
loop and then walks recursively. A long chain overflows the stack and kills the process.

Each token counts as a level, so that no operator can be overlooked. List items, the branches of a
CASE and the operands of a set operation are siblings, so only the deepest of them counts.
"""

import re
from collections.abc import Iterator

from perdure.core.errors import QueryRefused
from perdure.core.limits import QUERY_DEPTH_MAX, QUERY_SET_OPERATION_DEPTH

# This must agree with DataFusion's PostgreSQL dialect on where each string and comment ends.
# Otherwise, a quote inside one of them could hide the rest of the statement.
_TOKEN = re.compile(
    r"""
      (?P<space>\s+|--[^\r\n]*)
    | (?P<comment>/\*)
    # Depending on the operator, these characters either belong to it or start a comment. Likewise,
    # letters between a number and a quote belong to either of them.
    | (?P<ambiguous>[-+*/<>=~!@\#%^&|`?](?:--|/\*)|(?:\.|(?<=[0-9.]))[a-z_]\w*['$])
    | [ex]'(?:[^'\\]|\\.|'')*'
    | (?:'[^']*')+
    | (?:"[^"]*")+
    | (?P<tag>\$\w*\$).*?(?-i:(?P=tag)|\Z)
    | \$\w*
    | [0-9]+(?:\.[0-9]*)?
    # After a dot, a keyword is only a name.
    | \.?(?:[a-z_]|[^\x00-\x7f])(?:[\w$]|[^\x00-\x7f])*
    | .
    """,
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
_COMMENT_DELIMITER = re.compile(r"/\*|\*/")
_SET_OPERATORS = ("union", "intersect", "except", "minus")


def check_depth(statement: str) -> None:
    """Rejects a statement that could overflow DataFusion's stack.

    Raises:
        QueryRefused: The statement is too deep.
    """
    if estimate_depth(statement) > QUERY_DEPTH_MAX:
        raise QueryRefused(
            "the statement chains too many operators, such as OR or UNION: use IN (…) or VALUES "
            "for a long list. Also put a space between an operator and a comment, and between a "
            "number and a string, or the rest of the statement counts as one chain"
        )


def estimate_depth(statement: str) -> int:
    """Returns the depth of a statement in tokens. The statement doesn't have to be valid."""
    groups = [_Group()]
    for token in _tokens(statement):
        group = groups[-1]
        if token in ("(", "[", "case"):
            groups.append(_Group(is_case=token == "case"))
        elif token in (")", "]"):
            while groups[-1].is_case:  # It was a column named "case".
                _close(groups)
            _close(groups)
        elif token == "end" and group.is_case:
            _close(groups)
        else:
            group.add(token)
    while len(groups) > 1:
        _close(groups)
    return groups[0].depth


class _Group:
    """A whole statement, the contents of a pair of brackets, or a CASE expression."""

    def __init__(self, *, is_case: bool = False) -> None:
        self.is_case = is_case
        self.item_depth = 0
        self._earlier_depth = 0  # of the deepest item before the current one
        self._set_operations = 0
        self._is_after_then = False

    @property
    def depth(self) -> int:
        deepest = max(self.item_depth, self._earlier_depth)
        return deepest + self._set_operations * QUERY_SET_OPERATION_DEPTH

    def add(self, text: str) -> None:
        if text in _SET_OPERATORS:
            self._set_operations += 1
            self._start_item()
        elif text == "," or (text == "when" and self._is_after_then):
            self._start_item()
        else:
            self.item_depth += 1
            self._is_after_then |= self.is_case and text == "then"

    def _start_item(self) -> None:
        self._earlier_depth = max(self.item_depth, self._earlier_depth)
        self.item_depth = 0
        self._is_after_then = False


def _close(groups: list[_Group]) -> None:
    """Makes the innermost group an operand in the group around it, if there is one."""
    if len(groups) > 1:
        inner = groups.pop()
        groups[-1].item_depth = max(groups[-1].item_depth, inner.depth) + 1


def _tokens(statement: str) -> Iterator[str]:
    """Yields a statement's tokens in lower case, without spaces and comments."""
    position = 0
    while match := _TOKEN.match(statement, position):
        if match.lastgroup == "ambiguous":
            # Assume the worst: each remaining character is an operator.
            yield from "+" * (len(statement) - position)
            return
        if match.lastgroup == "comment":
            position = _skip_comment(statement, position)
            continue
        position = match.end()
        if match.lastgroup != "space":
            yield match[0].lower()


def _skip_comment(statement: str, start: int) -> int:
    """Returns the position after the block comment at ``start``. Block comments can be nested."""
    nesting = 0
    for delimiter in _COMMENT_DELIMITER.finditer(statement, start):
        nesting += 1 if delimiter[0] == "/*" else -1
        if nesting == 0:
            return delimiter.end()
    return len(statement)
