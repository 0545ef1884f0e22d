"""Status reasons for invocations that are waiting for calls, timers, signals or steps."""

from msgspec import UNSET

from perdure.admin.api.http.json_types import Time, given
from perdure.admin.api.invocations.awaited import AwaitedStep, Waiting
from perdure.admin.api.invocations.reason_json import Reason

_NAMED_MAX = 3


def waits(waiting: Waiting, since: Time) -> Reason:
    """Builds the status reason for an invocation awaiting calls, timers, signals or steps."""
    awaited = waiting.awaited
    if not awaited and waiting.count <= 1:
        text = "waiting for an earlier step"
        return Reason(
            code="several", short=text, sentence=text, since=since, waits_for_count=waiting.count
        )
    if waiting.count == 1 and not waiting.is_sample:
        (only,) = awaited
        short, sentence = _alone(only)
        code = only.kind
        return Reason(
            code="signal" if code in ("key", "pool", "step") else code,
            short=short,
            sentence=sentence,
            since=since,
            next_at=only.until,
            waits_for=[only],
            waits_for_count=1,
        )
    alternatives = [each for each in awaited if each.is_alternative]
    named = [each for each in awaited if not each.is_alternative][:_NAMED_MAX]
    count = waiting.count - len(alternatives)
    amount = f"at least {count}" if waiting.is_sample else str(count)
    if waiting.is_all or alternatives:
        short = f"waiting for all of {amount}"
    elif waiting.is_all is None:
        short = f"waiting for {amount} result{'s' * (count != 1)}"
    else:
        short = f"waiting for one of {amount}"
    sentence = short + "".join(f", or {_name(each)}" for each in alternatives)
    if named:
        sentence += f": {', '.join(map(_name, named))}"
        sentence += f" and {count - len(named)} more" if count > len(named) else ""
    times = [each.until for each in awaited if each.until is not UNSET]
    return Reason(
        code="several",
        short=short,
        sentence=sentence,
        since=since,
        next_at=min(times) if times else UNSET,
        waits_for=list(awaited) or UNSET,
        waits_for_count=waiting.count,
        waits_for_all=given(waiting.is_all),
        waits_for_more=waiting.is_sample or UNSET,
    )


def _alone(awaited: AwaitedStep) -> tuple[str, str]:
    """Describes an invocation that is waiting for just one thing, such as a timer or a call.

    Returns the values for ``Reason.short`` and ``Reason.sentence``.
    """
    name = _name(awaited)
    match awaited.kind:
        case "timer":
            return f"sleeping until {awaited.until}", f"sleeping until {awaited.until}"
        case "call":
            return f"waiting for {_callee(awaited)}", f"waiting for {name}"
        case "awakeable":
            return "waiting for an awakeable", f"waiting for {name}, which has not been resolved"
        case "promise":
            return f"waiting for {name}", f"waiting for {name}, which has not been resolved"
        case _:
            return f"waiting for {name}", f"waiting for {name}"


def _name(awaited: AwaitedStep) -> str:
    match awaited.kind:
        case "timer":
            return f"a timer until {awaited.until}"
        case "call":
            id = f" ({awaited.invocation})" if awaited.target and awaited.invocation else ""
            return f"the result of {_callee(awaited)}{id}"
        case "awakeable":
            return f"awakeable {awaited.id}"
        case kind:
            return f"{kind} {awaited.name!r}"


def _callee(awaited: AwaitedStep) -> str:
    return str(awaited.target or awaited.invocation or "another invocation")
