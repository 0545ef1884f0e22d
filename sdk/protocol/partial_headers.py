"""The headers of a call whose credentials the server didn't record."""

from typing import Any, Self

from perdure.proto.withheld_headers import WITHHELD_HEADER, read_withheld
from perdure.sdk.errors import TerminalError


class PartialHeaders(dict[str, str]):
    """Raises an error for a header that was sent but not recorded, so that it can't seem absent.

    The error is terminal, because no retry can bring the header back. Code that iterates over the
    headers, or removes a credential before it forwards them, isn't affected.
    """

    __slots__ = ()

    def __missing__(self, name: str) -> str:
        self._check(name)
        raise KeyError(name)

    def __contains__(self, name: object) -> bool:
        self._check(name)
        return super().__contains__(name)

    def __delitem__(self, name: str) -> None:
        if not self._is_withheld(name):
            super().__delitem__(name)

    def __or__(self, other: Any) -> Any:
        return type(self)(super().__or__(other))

    def get(self, name: str, default: Any = None, /) -> Any:
        self._check(name)
        return super().get(name, default)

    def setdefault(self, name: str, default: str, /) -> str:
        self._check(name)
        return super().setdefault(name, default)

    def pop(self, name: str, /, *default: Any) -> Any:
        if not default:
            self._check(name)
        return super().pop(name, *default)

    def copy(self) -> Self:
        return type(self)(self)

    def _is_withheld(self, name: object) -> bool:
        if not isinstance(name, str) or super().__contains__(name):
            return False
        lower = name.lower()
        is_listed = lower in read_withheld(super().get(WITHHELD_HEADER, ""))
        return is_listed and all(each.lower() != lower for each in self)

    def _check(self, name: object) -> None:
        if self._is_withheld(name):
            header = str(name).lower()
            raise TerminalError(
                f"the call's {header} header wasn't recorded, because journals and backups omit "
                f"credentials by default. To record it for new calls, add it to the server's "
                f"setting ingress.recorded-credentials "
                f"(PERDURE_INGRESS__RECORDED_CREDENTIALS={header}, which also applies to the test "
                f'fixture), or pass recorded_credentials=["{header}"] to Embedded'
            )
