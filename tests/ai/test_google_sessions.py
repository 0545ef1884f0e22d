"""``StateSessions`` gives the same answers as ADK's own session service."""

import asyncio
import json
from collections.abc import Iterator
from copy import deepcopy
from random import Random
from typing import Any

import pytest
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions
from google.adk.platform.time import reset_time_provider, set_time_provider
from google.adk.sessions import InMemorySessionService, Session
from google.adk.sessions.base_session_service import GetSessionConfig

from perdure.ai.google_adk import StateSessions

ADA = {"app_name": "shop", "user_id": "ada"}
NAMES = ("topic", "events", "user:language", "user:events", "app:offer", "temp:draft")


@pytest.fixture(autouse=True)
def fixed_time() -> Iterator[None]:
    set_time_provider(lambda: 5.0)
    yield
    reset_time_provider()


async def operate(service: Any, held: list[Session], random: Random) -> Any:
    """Performs a random operation. ``held`` contains earlier sessions, which may be stale."""
    user = {"app_name": random.choice(["shop", "bank"]), "user_id": random.choice(["ada", "bob"])}
    names = {**user, "session_id": random.choice(["1", "2", " 1 "])}
    values = {name: random.choice([None, 1, [2]]) for name in random.sample(NAMES, 2)}
    match random.choice(["create", "get", "list", "delete", "user", "append", "append"]):
        case "create":
            held.append(await service.create_session(**names, state=values))
            return held[-1]
        case "get":
            config = GetSessionConfig(
                num_recent_events=random.choice([None, 0, 2]),
                after_timestamp=random.choice([None, 4]),
            )
            return await service.get_session(**names, config=config)
        case "list":
            return await service.list_sessions(**user | random.choice([{}, {"user_id": None}]))
        case "delete":
            return await service.delete_session(**names)
        case "append" if held:
            session = random.choice(held)
            event = Event(
                id=str(random.randrange(4)),
                author="user",
                timestamp=random.randrange(9),
                partial=random.random() < 0.1,
                actions=EventActions(state_delta=values),
            )
            for _ in range(random.choice([1, 2])):
                await service.append_event(session, event)
            return session, event
    return await service.get_user_state(**user)


@pytest.mark.parametrize("seed", range(5))
def test_random_operations_match_the_in_memory_service(seed: int) -> None:
    async def compare() -> None:
        reference, stored = InMemorySessionService(), "{}"
        held: tuple[list[Session], ...] = ([], [])
        for number in range(200):
            entries, answers = json.loads(stored), []
            for service, sessions in zip((reference, StateSessions(entries)), held, strict=True):
                try:
                    answers.append(await operate(service, sessions, Random(f"{seed} {number}")))
                except (AlreadyExistsError, SessionNotFoundError) as error:
                    answers.append(type(error))
            assert answers[0] == answers[1], number
            stored = json.dumps(entries)

    asyncio.run(compare())


def old_session(id: str, user: str, time: float, state: dict[str, str]) -> dict[str, Any]:
    """Returns a session as release 0.5.0 stored it."""
    event = {"author": "user", "id": f"event-{id}", "timestamp": time}
    names = {"id": id, "app_name": "shop", "user_id": user}
    return {**names, "state": state, "events": [event], "last_update_time": time}


def test_sessions_of_release_0_5_keep_their_events_and_state() -> None:
    entries = {
        "new": old_session("new", "ada", 2, {"user:language": "de", "app:offer": "tea"}),
        "old ": old_session("old ", "ada", 1, {"user:language": "fr", "topic": "refund"}),
        "other": old_session("other", "bob", 3, {"user:language": "en"}),
    }
    expected = {"topic": "refund", "user:language": "de", "app:offer": "tea"}

    async def read() -> None:
        sessions, before = StateSessions(entries), deepcopy(entries)
        old = await sessions.get_session(**ADA, session_id="old ")
        assert old is not None and old.state == expected
        assert [each.id for each in old.events] == ["event-old "]
        assert entries == before, "shared handlers must be able to read"
        await sessions.append_event(old, Event(author="user", timestamp=4))
        await sessions.delete_session(**ADA, session_id="new")
        (listed,) = (await sessions.list_sessions(**ADA)).sessions
        assert listed.state == expected
        assert await sessions.get_user_state(app_name="shop", user_id="bob") == {"language": "en"}

    asyncio.run(read())
