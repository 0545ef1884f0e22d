"""Redacts status reasons for callers that are restricted to some services.

A caller can see why its own invocations are waiting, and what will let them continue. It can't see
the names of other services, or anything that their invocations have recorded.
"""

from collections.abc import Iterable

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.invocations.awaited import AwaitedStep
from perdure.admin.api.invocations.reason_json import Reason, ReasonCode
from perdure.admin.api.invocations.wait_graph import OTHER_SERVICE, Link
from perdure.admin.api.invocations.wait_reasons import waits

# Generic replacements for the reasons whose text may contain names or error messages.
_WITHOUT_NAMES: dict[ReasonCode, str] = {
    "key_held": "waiting for its key",
    "working": "an attempt is running",
    "silent": "an attempt is running, but has recorded no progress for a long time",
    "worker_disconnected": "waiting for its worker to reconnect",
    "host_missing": "waiting for a worker on its host",
    "service_paused": "waiting for its service to be resumed",
    "worker_unresponsive": "its worker isn't answering pings",
    "crash_suspect": "waiting to run in isolation, because workers died while running it",
    "step_stopping": "waiting for a step that is being stopped",
    "failing": "its attempts are failing",
    "code_changed": "its code is incompatible with the journal",
    "call": "waiting for another invocation",
    "awakeable": "waiting for an awakeable",
    "promise": "waiting for a promise",
    "signal": "waiting for a signal",
    "schedule": "waiting for the other runs of its schedule",
    "several": "waiting for several steps",
    "gave_up": "paused after its last attempt failed",
    "failed": "failed",
}


def visible_reason(reason: Reason, viewer: Caller) -> Reason:
    """Returns a status reason without the names of services that ``viewer`` may not see.

    The reason must belong to an invocation that ``viewer`` may see. Otherwise, use
    ``visible_link``.
    """
    shown = reason
    waits_for = reason.waits_for or []
    awaited = [_visible_awaited(each, viewer) for each in waits_for]
    if awaited != waits_for:
        waiting = msgspec.structs.replace(reason.to_waiting(), awaited=tuple(awaited))
        shown = waits(waiting, reason.since)
        shown.error, shown.waits_to_rerun = reason.error, reason.waits_to_rerun
        shown.blocker = reason.blocker
        if reason.waits_to_compensate:
            shown.name_saga()
        if reason.cancel_reason is not UNSET:
            shown.name_cancellation(reason.cancel_reason, bool(reason.waits_for_cleanup))
    if reason.deadlock is not UNSET:
        shown = msgspec.structs.replace(shown, deadlock=visible_objects(reason.deadlock, viewer))
        shown.name_deadlock()
    return shown


def visible_link(link: Link, viewer: Caller) -> Link:
    """Returns a copy of ``link`` without the details that ``viewer`` may not see.

    If the invocation itself is hidden from ``viewer``, the copy has no target and a generic reason.
    """
    reason = link.reason
    if link.target and may_see(viewer, link.target):
        return msgspec.structs.replace(link, reason=reason and visible_reason(reason, viewer))
    if reason:
        # Any sentence may quote the error of a step that is being retried.
        usual = _WITHOUT_NAMES["failing"] if reason.error else reason.sentence
        text = _WITHOUT_NAMES.get(reason.code, usual)
        reason = Reason(
            code=reason.code, short=text, sentence=text, since=reason.since, next_at=reason.next_at
        )
    return msgspec.structs.replace(link, target=UNSET, reason=reason)


def visible_objects(objects: Iterable[str], viewer: Caller) -> list[str]:
    """Filters a list of ``Service/key`` names down to those that ``viewer`` may see.

    If any are removed, a single ``OTHER_SERVICE`` placeholder is appended.
    """
    shown = dict.fromkeys(
        name if viewer.may(Permission.LOOK, *_split_object(name)) else OTHER_SERVICE
        for name in objects
    )
    return sorted(shown, key=lambda each: each == OTHER_SERVICE)


def _visible_awaited(awaited: AwaitedStep, viewer: Caller) -> AwaitedStep:
    if awaited.kind != "call" or not awaited.target or may_see(viewer, awaited.target):
        return awaited
    return AwaitedStep(kind="call", index=awaited.index, is_alternative=awaited.is_alternative)


def may_see(viewer: Caller, target: str) -> bool:
    """Returns whether a caller may see a target, such as ``Service/key/handler``."""
    place, _, handler = target.rpartition("/")
    service, _, key = _split_object(place)
    return viewer.may(Permission.LOOK, service, handler, key)


def _split_object(name: str) -> tuple[str, None, str | None]:
    """Splits ``Service/key`` into the ``(service, handler, key)`` arguments of ``Caller.may``."""
    service, slash, key = name.partition("/")
    return service, None, key if slash else None
