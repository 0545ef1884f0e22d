"""Runs one program on plain asyncio and under perdure, and compares what the two runs did.

README.md explains how to write an entry.
"""

import asyncio
import inspect
import json
import logging
import re
import traceback
import warnings
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import cached_property, partial, wraps
from pathlib import Path

from tests.integrations.differential.provider import Provider

from perdure import Service
from perdure.embed.testing.durable import Durable
from perdure.sdk.api.handlers import declared

CALLERS = ("ada", "bob")
MARKER = "# reported"


class Side:
    """One of the two runs of an entry, and everything that it was seen to do."""

    def __init__(self, *, is_durable):
        self.is_durable = is_durable
        self.services = []
        self.results = {}
        self.effects = defaultdict(list)
        self.requests = []
        self.messages = []
        self.error = None
        self.resources = ExitStack()

    @cached_property
    def model_url(self):
        """The address of a scripted model provider, whose requests count as part of this run."""
        return self.resources.enter_context(Provider(self.request)).url

    def pick(self, plain, durable):
        """Returns the argument that applies to this run."""
        return durable if self.is_durable else plain

    def wrap(self, adapter, value, /, **options):
        """Returns ``adapter(value)`` under perdure, and ``value`` itself otherwise."""
        return adapter(value, **options) if self.is_durable else value

    def serve(self, *services):
        """Serves further services, objects or workflows under perdure."""
        self.services += services

    def effect(self, key, *details):
        """Notes a side effect. Order matters only among effects with the same key."""
        self.effects[key].append(deepcopy(details))

    def request(self, body):
        """Notes a request to a model. Order doesn't matter, but repetitions do."""
        self.requests.append(json.dumps(body, sort_keys=True, default=repr))

    @property
    def behaviour(self):
        return {
            "results": self.results,
            "effects": dict(self.effects),
            "requests": [json.loads(each) for each in sorted(self.requests)],
        }


def agrees(entry=None, /, *, ignoring=()):
    """Declares an entry that must do the same in both runs, without any message from perdure.

    Warnings that contain one of the phrases in ``ignoring`` don't count. A final error always does.
    """
    if entry is None:
        return partial(agrees, ignoring=ignoring)

    def check(plain, durable):
        for side in (plain, durable):
            if side.error is not None:
                raise side.error
        assert durable.behaviour == plain.behaviour
        assert durable.messages == []

    return _make_test(entry, check, ignoring)


def reports(*phrases):
    """Declares an entry for which one message must contain the user's line and all ``phrases``."""

    def decorate(entry):
        def check(_, durable):
            location = _find_marked_lines(entry)
            assert any(
                location.search(message) and all(phrase in message for phrase in phrases)
                for message in durable.messages
            ), "\n\n".join([f"no message has {location.pattern} and {phrases}", *durable.messages])

        return _make_test(entry, check)

    return decorate


def _make_test(entry, check, ignoring=()):
    @wraps(entry)
    def test(record_property, **fixtures):
        plain, durable = Side(is_durable=False), Side(is_durable=True)
        services = [*declared]
        with _observing(plain):
            asyncio.run(_run_plainly(plain, entry(plain, **fixtures)))
        with Durable() as engine, _observing(durable):
            _run_durably(durable, entry(durable, **fixtures), engine)
        durable.messages = [
            text for text in durable.messages if not any(phrase in text for phrase in ignoring)
        ]
        if durable.error is not None:  # added last, so that it can't be ignored
            durable.messages.append("".join(traceback.format_exception(durable.error)))
        declared[:] = services  # later tests would serve the entry's services by default
        record_property("differential", _classify(plain, durable))
        check(plain, durable)

    # pytest supplies every parameter except the first, which is the side.
    names = ["record_property", *list(inspect.signature(entry).parameters)[1:]]
    test.__signature__ = inspect.Signature(
        [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
    )
    return test


def _classify(plain, durable):
    if durable.messages:
        return "message"
    return "agrees" if durable.behaviour == plain.behaviour else "silent"


async def _run_plainly(side, main):
    async def call(name):
        is_async = inspect.iscoroutinefunction(main)
        side.results[name] = await (main(name) if is_async else asyncio.to_thread(main, name))

    # Every call must end, because ADK can hang if `asyncio.run` cancels all its tasks at once.
    for outcome in await asyncio.gather(*map(call, CALLERS), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


def _run_durably(side, main, engine):
    service = Service("Differential")

    # Results bypass the journal, so that an entry can return any value.
    if inspect.iscoroutinefunction(main):

        @service.handler
        async def call(name: str) -> None:
            side.results[name] = await main(name)
    else:

        @service.handler
        def call(name: str) -> None:
            side.results[name] = main(name)

    @service.handler
    async def call_all() -> None:
        await asyncio.gather(*map(call, CALLERS))

    engine.serve(service, *side.services, replay="each")
    assert engine.run(call_all).result is None


@contextmanager
def _observing(side):
    """Collects what a user would be told: perdure's log, warnings and the final error."""
    collector = _Collector(side.messages)
    logger = logging.getLogger("perdure")
    logger.addHandler(collector)
    with side.resources, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            yield
        except Exception as error:  # bulkhead: a failure is one of the outcomes to compare
            side.error = error
        finally:
            logger.removeHandler(collector)
    side.messages += [f"{each.filename}:{each.lineno}: {each.message}" for each in caught]


class _Collector(logging.Handler):
    def __init__(self, messages):
        super().__init__(logging.WARNING)
        self._messages = messages

    def emit(self, record):
        self._messages.append(self.format(record))


def _find_marked_lines(entry):
    """Returns a pattern that matches the entry's marked lines, in a message or a traceback."""
    lines, first = inspect.getsourcelines(entry)
    numbers = [str(number) for number, line in enumerate(lines, first) if MARKER in line]
    assert numbers, f"add `{MARKER}` to the line that the message should point to"
    file = re.escape(Path(inspect.getfile(entry)).name)
    return re.compile(rf'{file}(:|", line )({"|".join(numbers)})\b')
