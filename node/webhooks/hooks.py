"""Validates hook settings, and decides how events reach each hook's target."""

import re
from collections.abc import Container, Iterable
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from perdure.core.errors import BadRequest, NotFound, Unprocessable
from perdure.core.http_urls import check_http_url
from perdure.core.labels import DEADLINE_METADATA, LABEL_METADATA
from perdure.core.limits import HOOK_PATTERNS_MAX
from perdure.engine.hook_events import CANCELED, EVENTS, FAILED, PAUSED, PAYLOADS
from perdure.engine.tables.invocations import HandlerKind, Target, failure_period_ms
from perdure.engine.tables.ruleset import Hook
from perdure.node.config import coalescing
from perdure.node.registry import pool_members, unique
from perdure.node.registry.calls import HANDLER_PREFIX, parse_handler_path
from perdure.node.registry.catalogue import Catalogue, Retention, Route
from perdure.node.registry.model import Service, declaring
from perdure.node.ruleset.named_entries import check_name
from perdure.node.ruleset.register import Ruleset
from perdure.node.webhooks.delivery import FORWARD, HANDLER, SERVICE
from perdure.node.webhooks.secrets import check_reference

_PATTERN = re.compile(r"[A-Za-z0-9_.-]*\*?(/[A-Za-z0-9_]*\*?)?", re.ASCII)
# Prefixes of the metadata for options that a node must resolve for each call, which `apply` can't.
_CALL_METADATA = (
    coalescing.METADATA,
    pool_members.METADATA,
    unique.METADATA,
    DEADLINE_METADATA,
    LABEL_METADATA,
)


class HookSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a hook.

    `to` is a URL or `service://Service/handler`. `handlers` restricts the hook to patterns such as
    `Billing/*`, and defaults to all handlers. `secrets` contains references of the form `env:NAME`
    or `file:/path`. `include` adds the `input` or `result` to each event.
    """

    to: str
    events: tuple[str, ...] = (FAILED, PAUSED)
    handlers: tuple[str, ...] = ()
    include: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    disabled: bool = False


def make_hook(
    name: str, settings: HookSettings, catalogue: Catalogue, source: str, now_ms: int
) -> Hook:
    """Validates a user's settings and builds a hook from them.

    Raises:
        Unprocessable: A setting is invalid, or the target handler isn't registered.
    """
    check_name(name)
    # Statuses are spelled "cancelled", so accept that spelling for the event too.
    events = tuple(CANCELED if event == "cancelled" else event for event in settings.events)
    _check_words("events", events, EVENTS)
    _check_words("include", settings.include, PAYLOADS)
    if not events:
        raise Unprocessable(f"events: specify at least one of {', '.join(EVENTS)}")
    if len(settings.handlers) > HOOK_PATTERNS_MAX:
        raise Unprocessable(f"handlers: the limit is {HOOK_PATTERNS_MAX} patterns")
    for pattern in settings.handlers:
        if not pattern or not _PATTERN.fullmatch(pattern):
            raise Unprocessable(
                f"handlers: {pattern!r} is not a valid pattern: use a form such as Billing/*"
            )
    try:
        secrets = tuple(map(check_reference, settings.secrets))
        target, retention = _find_target(name, settings.to, catalogue)
    except (NotFound, BadRequest) as error:
        raise Unprocessable(f"to: {error}") from error
    except ValueError as error:
        raise Unprocessable(str(error)) from error
    if secrets and settings.to.startswith(HANDLER_PREFIX):
        raise Unprocessable("secrets: only requests to a URL are signed")
    return Hook(
        events=tuple(dict.fromkeys(events)),
        to=settings.to,
        target=target,
        retention=(retention.completion_ms, retention.journal_ms),
        failure_retention_ms=retention.failure_ms,
        source=source,
        handlers=tuple(dict.fromkeys(settings.handlers)),
        include=tuple(dict.fromkeys(settings.include)),
        secrets=secrets,
        disabled=settings.disabled,
        modified_at_ms=now_ms,
    )


def _find_target(name: str, to: str, catalogue: Catalogue) -> tuple[Target, Retention]:
    """Chooses the handler that receives a hook's events.

    Returns the target, and the retention periods for its results, journals and failures.

    Events for a URL go to the built-in ``deliver`` handler. Events for a handler normally go
    directly to that handler. If per-call options such as debouncing apply, the events pass through
    the built-in ``forward`` handler first.
    """
    if to.startswith(HANDLER_PREFIX):
        service, key, handler = parse_handler_path(to.removeprefix(HANDLER_PREFIX), catalogue)
    else:
        service, key, handler = SERVICE, name, HANDLER
        if "@" in urlsplit(check_http_url(to)).netloc:
            raise ValueError(
                "to: the URL must not contain a user or password: sign events with a secret instead"
            )
    route = catalogue.latest(service, handler)
    if route is None:
        raise NotFound(f"there is no handler {service}/{handler}")
    kind = route.handler.kind
    if kind == HandlerKind.WORKFLOW_RUN:
        raise ValueError(f"to: {to} runs only once per workflow: choose another handler")
    if _has_call_options(catalogue, service, route):
        return _forward(name, catalogue)
    return Target(service, handler, key, kind), route.effective.retention(kind, False)


def _has_call_options(catalogue: Catalogue, service: str, route: Route) -> bool:
    """Returns whether a handler uses options that a node has to resolve for each call.

    These are debouncing, batching, pools, unique keys, deadlines and labels. Both the handler's own
    declaration and the cluster's rules are checked.
    """
    handler = route.handler
    return (
        any(key.startswith(_CALL_METADATA) for key in handler.metadata)
        or catalogue.pools_of(service, handler.name) is not None
        or catalogue.coalescing_rule(service, handler.name) is not None
    )


def _forward(name: str, catalogue: Catalogue) -> tuple[Target, Retention]:
    """Returns the target and retention periods of the built-in handler that forwards events."""
    route = catalogue.latest(SERVICE, FORWARD)
    assert route is not None
    kind = route.handler.kind
    return Target(SERVICE, FORWARD, name, kind), route.effective.retention(kind, False)


def forward_events(ruleset: Ruleset, handlers: Container[str], catalogue: Catalogue) -> Ruleset:
    """Returns a ruleset in which hooks no longer call any of ``handlers`` directly.

    Their events go through ``WebhookDelivery.forward`` instead, which applies the call options.
    """
    changed = dict(ruleset.hooks)
    for name, hook in ruleset.hooks.items():
        if f"{hook.target.service}/{hook.target.handler}" in handlers:
            target, retention = _forward(name, catalogue)
            periods = retention.completion_ms, retention.journal_ms
            changed[name] = replace(hook, target=target, retention=periods)
    return replace(ruleset, hooks=changed) if changed != ruleset.hooks else ruleset


def handlers_with_call_options(services: Iterable[Service]) -> set[str]:
    """Returns the ``Service/handler`` names of the handlers that declare per-call options.

    Hooks must reach these handlers through ``WebhookDelivery.forward``, which applies options such
    as pools and debouncing.
    """
    return declaring(services, *_CALL_METADATA)


def forward_outdated(ruleset: Ruleset, catalogue: Catalogue) -> Ruleset:
    """Returns a ruleset in which outdated hooks deliver through ``WebhookDelivery.forward``.

    A hook stores the kind and retention periods of its handler. The hook is outdated if these have
    changed, or if the handler has gained per-call options such as debouncing.

    A hook is never switched back to direct delivery. Otherwise, nodes with different registries or
    defaults could keep undoing each other's changes.
    """
    outdated = set[str]()
    for hook in ruleset.hooks.values():
        target = hook.target
        route = catalogue.latest(target.service, target.handler)
        if route is None or target.service == SERVICE:
            continue
        kind = route.handler.kind
        retention = route.effective.retention(kind, False)
        periods = retention.completion_ms, retention.journal_ms
        has_changed = (target.kind, hook.retention) != (kind, periods)
        if has_changed or _has_call_options(catalogue, target.service, route):
            outdated.add(target.handler_name())
    return forward_events(ruleset, outdated, catalogue)


def shorten_failure_retention(ruleset: Ruleset, catalogue: Catalogue) -> Ruleset:
    """Returns a ruleset in which no hook archives its failed calls for longer than it now should.

    The period is never lengthened, so nodes with different settings can't keep undoing each other's
    changes.
    """
    changed = dict(ruleset.hooks)
    for name, hook in ruleset.hooks.items():
        route = catalogue.latest(hook.target.service, hook.target.handler)
        if route is None:
            continue
        current = route.effective.plain_retention.failure_ms
        if failure_period_ms(current) < failure_period_ms(hook.failure_retention_ms):
            changed[name] = replace(hook, failure_retention_ms=current)
    return replace(ruleset, hooks=changed) if changed != ruleset.hooks else ruleset


def _check_words(what: str, words: tuple[str, ...], known: tuple[str, ...]) -> None:
    for word in words:
        if word not in known:
            raise Unprocessable(f"{what}: {word!r} is not one of {', '.join(known)}")
