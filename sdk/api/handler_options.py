"""Server-side options for services and handlers."""

from collections.abc import Sequence

import msgspec

from perdure.core.labels import check_label
from perdure.sdk.api.gathering import Gather
from perdure.sdk.api.pools import Pool
from perdure.sdk.api.schedules import Schedule
from perdure.sdk.api.unique import Unique
from perdure.sdk.options import Duration, check_duration, to_seconds
from perdure.sdk.retries import Retry


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Keyword options that you can set on a service, object, workflow or individual handler.

        shop = Service("Shop", private=True)

        @shop.handler(journal_retention=timedelta(days=7))
        async def buy(item: str) -> str: ...

    A handler's options override those of its service. Options that are left as None use the
    server's configuration, whose defaults are given below.

    Args:
        retention: How long a result is retained, so that a repeated request with the same
            idempotency key receives it. Defaults to one day. If a client generated the key, the
            minimum is one minute.
        journal_retention: How long the journal of a completed invocation is retained for
            inspection. Defaults to one day.
        inactivity_timeout: How long a handler may be idle before it is asked to suspend and release
            its resources. Defaults to one minute.
        abort_timeout: How long an attempt may stay silent after being asked to suspend, before it
            is aborted and retried. Defaults to ten minutes.
        private: If True, calls are accepted from other handlers, but not from clients. Handlers
            are public by default.
        metadata: Strings to register with the service or handler, by name. Empty by default.
        retry: The ``Retry`` policy for errors in the handler itself; steps have their own. By
            default, the server pauses the invocation after 70 attempts.
        give_up: If True, the invocation is killed rather than paused when it runs out of attempts.
            Defaults to False.
        lazy_state: If True, the worker fetches state from the server instead of receiving all of it
            with each attempt. Off by default.
    """

    retention: Duration | None = None
    journal_retention: Duration | None = None
    inactivity_timeout: Duration | None = None
    abort_timeout: Duration | None = None
    private: bool | None = None
    metadata: dict[str, str] | None = None
    retry: Retry | None = None
    give_up: bool = False
    lazy_state: bool | None = None

    def __post_init__(self) -> None:
        for name in ("retention", "journal_retention", "inactivity_timeout", "abort_timeout"):
            if (duration := getattr(self, name)) is not None:
                check_duration(name, duration)
        if self.retry is not None and self.retry.on:
            raise TypeError(
                "Retry(on=...) is only supported for steps, because handlers are retried by the "
                "server, which can't match exception classes. Set `on` on the steps instead"
            )


class ServiceOptions(Options, frozen=True, kw_only=True):
    """Keyword options for ``Service``, ``Object`` and ``Workflow``, in addition to ``Options``.

    Args:
        concurrency: The maximum number of this service's steps that each worker runs concurrently.
            By default, only the worker's overall limit applies.
        reusable: If True, a workflow's key can be started again once its previous use has
            completed. Only workflows accept this option. Defaults to False.
    """

    concurrency: int | None = None
    reusable: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        limit = self.concurrency
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ValueError(f"concurrency must be a positive integer, not {limit!r}")


class HandlerOptions(Options, frozen=True, kw_only=True):
    """Keyword options for ``Service.handler`` and ``handler``, in addition to ``Options``.

    Some of these accept templates, in which ``{input:/customer}`` stands for the ``customer``
    argument of the call.

    Args:
        schedule: Calls the handler on a schedule, given as a ``Schedule``, a cron expression or an
            interval. Off by default.
        gather: Debounces or batches calls, as described by a ``Gather``. Off by default.
        pools: The pools whose concurrency and rate limits apply to the handler, as ``Pool`` objects
            or names such as ``"@model/{input:/tenant}"``. Empty by default.
        sticky: If True, all attempts of an invocation run on the same host, so that its steps can
            share local files. Defaults to False.
        unique: Allows only one unfinished invocation per key, given as a ``Unique`` or a template
            such as ``"{input:/account}"``. Off by default.
        labels: Labels for each invocation, as strings or templates by name, such as ``{"customer":
            "{input:/customer}"}``. Empty by default.
        deadline: How long an invocation may take, including waits and retries, before it is
            cancelled. Unlimited by default.
    """

    schedule: Schedule | Duration | str | None = None
    gather: Gather | None = None
    pools: str | Pool | Sequence[str | Pool] = ()
    sticky: bool = False
    unique: Unique | str | None = None
    labels: dict[str, str] | None = None
    deadline: Duration | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.deadline is not None and not to_seconds("deadline", self.deadline) > 0:
            raise ValueError(f"deadline must be positive, not {self.deadline!r}")
        for name, template in self.labels.items() if isinstance(self.labels, dict) else ():
            check_label(name)
            if not isinstance(template, str):
                raise TypeError(f"label {name!r} must be a string or a template, not {template!r}")
