"""Services with simple handlers: payloads, headers, errors, retries, visibility."""

from typing import Any

from tests.compatibility.conformance.ledger import Ledger

from perdure import Retry, Service, TerminalError, invocation

QUICK = Retry(first=0.02, factor=1.0)
THREE = Retry(tries=3, first=0.01, factor=1.0)


def services(prefix: str, ledger: Ledger) -> list[Any]:
    return [_basics(prefix, ledger), _failing(prefix, ledger), _hidden(prefix)]


def _basics(prefix: str, ledger: Ledger) -> Service:
    basics = Service(f"{prefix}Basics", retry=QUICK)

    @basics.handler
    async def echo(payload: bytes = b"") -> bytes:
        return payload

    @basics.handler
    async def greet(name: str) -> str:
        return f"hello {name}"

    @basics.handler
    async def headers() -> dict[str, str]:
        return invocation().headers

    @basics.handler
    async def no_output() -> None:
        ledger.add("no_output", invocation().id)

    @basics.handler(private=True)
    async def private(name: str) -> str:
        return f"private {name}"

    @basics.handler
    async def call_private(name: str) -> str:
        return await private(name)

    return basics


def _failing(prefix: str, ledger: Ledger) -> Service:
    failing = Service(f"{prefix}Failing", retry=QUICK)

    @failing.handler
    async def terminal_error(failure: dict[str, Any]) -> None:
        error = TerminalError(failure["message"], code=failure["code"])
        error.metadata = failure.get("metadata") or {}
        raise error

    @failing.handler
    async def first_attempts(arg: dict[str, Any]) -> int:
        attempt = ledger.add(arg["key"])
        if attempt <= arg["times"]:
            raise ValueError(f"attempt {attempt} fails")
        return attempt

    @failing.handler(retry=THREE)
    async def pause_after_retries(key: str) -> int:
        return _fail_until_fixed(ledger, key)

    @failing.handler(retry=THREE, give_up=True)
    async def kill_after_retries(key: str) -> int:
        return _fail_until_fixed(ledger, key)

    return failing


def _fail_until_fixed(ledger: Ledger, key: str) -> int:
    attempt = ledger.add(key)
    if not ledger.count(f"{key} fixed"):
        raise ValueError("not fixed yet")
    return attempt


def _hidden(prefix: str) -> Service:
    hidden = Service(f"{prefix}Hidden", private=True)

    @hidden.handler
    async def greet(name: str) -> str:
        return f"hidden {name}"

    return hidden
