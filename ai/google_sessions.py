"""A Google Agent Development Kit (ADK) session service, backed by a virtual object's state.

One dictionary holds the sessions and the shared state of each user and app. A session's key is
normally its ID. ADK strips whitespace from IDs, so keys that start with a space are free for two
other uses:

- Shared state.
- Sessions whose ID is already in use by another user or app.

Release 0.5.0 stored ``user:`` and ``app:`` values inside each session. These values are still read,
and the first write moves them to the shared entries.
"""

import json
from collections.abc import Iterator
from typing import Any

from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions
from google.adk.platform.time import get_time
from google.adk.platform.uuid import new_uuid
from google.adk.sessions import BaseSessionService, Session, State
from google.adk.sessions.base_session_service import GetSessionConfig, ListSessionsResponse
from pydantic_core import to_json

from perdure.ai.google_providers import install_providers
from perdure.sdk import errors

errors.results += (AlreadyExistsError, SessionNotFoundError)

Stored = dict[str, Any]
"""An ADK ``Session`` in its stored form, a JSON-compatible dictionary."""

_SHARED = (State.APP_PREFIX, State.USER_PREFIX)


class StateSessions(BaseSessionService):  # type: ignore[misc]  # google-adk is an extra
    """An ADK session service that stores sessions in an object's state.

    It behaves like ADK's own session services. ``user:`` and ``app:`` state is shared between the
    sessions of one object, but not between objects.

    Args:
        sessions: The value of a field declared as ``state(factory=dict[str, Any])``.
    """

    def __init__(self, sessions: dict[str, Any]) -> None:
        self._entries = sessions
        install_providers()  # for sessions and events that the handler creates itself

    async def create_session(
        self,
        *,
        app_name: str,
        user_id: str,
        state: dict[str, Any] | None = None,
        session_id: str | None = None,
    ) -> Session:
        if session_id and self._find(app_name, user_id, session_id) is not None:
            raise AlreadyExistsError(f"Session with id {session_id} already exists.")
        session_id = (session_id or "").strip() or new_uuid()
        values = _to_json(EventActions(state_delta=state or {}))
        stored: Stored = Session(
            id=session_id, app_name=app_name, user_id=user_id, last_update_time=get_time()
        ).model_dump(mode="json")
        self._migrate()
        is_taken = session_id in self._entries
        self._entries[_key(app_name, user_id, session_id) if is_taken else session_id] = stored
        self._update(stored, values)
        return self._read(stored, [], self._shared_state())

    async def get_session(
        self,
        *,
        app_name: str,
        user_id: str,
        session_id: str,
        config: GetSessionConfig | None = None,
    ) -> Session | None:
        if (key := self._find(app_name, user_id, session_id)) is None:
            return None
        stored = self._entries[key]
        events = stored["events"]
        if config is not None and config.after_timestamp is not None:
            events = [each for each in events if each["timestamp"] >= config.after_timestamp]
        if config is not None and config.num_recent_events is not None:
            events = events[-config.num_recent_events :] if config.num_recent_events else []
        return self._read(stored, events, self._shared_state())

    async def list_sessions(
        self, *, app_name: str, user_id: str | None = None
    ) -> ListSessionsResponse:
        shared = self._shared_state()
        found = [
            self._read(each, [], shared)
            for each in sorted(self._sessions(), key=_by_last_update)
            if each["app_name"] == app_name and user_id in (None, each["user_id"])
        ]
        return ListSessionsResponse(sessions=found)

    async def delete_session(self, *, app_name: str, user_id: str, session_id: str) -> None:
        if (key := self._find(app_name, user_id, session_id)) is not None:
            self._migrate()
            del self._entries[key]

    async def get_user_state(self, *, app_name: str, user_id: str) -> dict[str, Any]:
        values = json.loads(to_json(self._shared_state().get(_key(app_name, user_id), {})))
        return {name.removeprefix(State.USER_PREFIX): value for name, value in values.items()}

    async def append_event(self, session: Session, event: Event) -> Event:
        if event.partial:
            return event
        if (key := self._find(session.app_name, session.user_id, session.id)) is None:
            raise SessionNotFoundError(f"Session {session.id} not found.")
        stored = self._entries[key]
        if any(each == _dump(event) for each in stored["events"] if each.get("id") == event.id):
            return event  # the caller has retried
        event = await super().append_event(session, event)
        self._migrate()
        stored["events"].append(_dump(event))
        stored["last_update_time"] = session.last_update_time = event.timestamp
        self._update(stored, _to_json(event.actions))
        return event

    def _find(self, app_name: str, user_id: str, session_id: str) -> str | None:
        """Returns the key under which a session is stored, or None if it doesn't exist.

        Release 0.5.0 didn't strip whitespace from session IDs, so both the given ID and its
        stripped form are looked up.
        """
        stripped = session_id.strip()
        for key in (session_id, stripped, _key(app_name, user_id, stripped)):
            found = self._entries.get(key, {})
            if (found.get("app_name"), found.get("user_id")) == (app_name, user_id):
                return key
        return None

    def _sessions(self) -> Iterator[Stored]:
        return (each for each in self._entries.values() if "events" in each)

    def _read(self, stored: Stored, events: list[Any], shared: dict[str, Any]) -> Session:
        """Builds a ``Session`` from its stored form and the given ``events``.

        The state of the session's user and app is merged in from ``shared``.
        """
        state = {k: v for k, v in stored["state"].items() if not k.startswith(State.TEMP_PREFIX)}
        for prefix in _SHARED:
            state |= shared.get(_shared_key(stored, prefix), {})
        # Validate as JSON, because pydantic decodes base64 `bytes` fields only in that mode.
        return Session.model_validate_json(to_json(stored | {"events": events, "state": state}))

    def _update(self, stored: Stored, values: dict[str, Any]) -> None:
        """Applies state changes to a session.

        Values named ``user:...`` or ``app:...`` go to the shared state instead, and temporary
        values are dropped.
        """
        for name, value in values.items():
            if name.startswith(_SHARED):
                self._entries.setdefault(_shared_key(stored, name), {})[name] = value
            elif not name.startswith(State.TEMP_PREFIX):
                stored["state"][name] = value

    def _shared_state(self) -> dict[str, dict[str, Any]]:
        """Returns a copy of the shared state of every user and app, by key.

        It includes the values that release 0.5.0 stored inside sessions. They aren't migrated here,
        because the caller may be a shared handler, which can't write state.
        """
        found = {key: {**each} for key, each in self._entries.items() if "events" not in each}
        for stored, name in self._old_values():
            found.setdefault(_shared_key(stored, name), {})[name] = stored["state"][name]
        return found

    def _migrate(self) -> None:
        for stored, name in self._old_values():
            self._update(stored, {name: stored["state"].pop(name)})

    def _old_values(self) -> list[tuple[Stored, str]]:
        """Finds legacy ``user:`` and ``app:`` values that are still stored inside sessions.

        Returns ``(session, name)`` pairs, with the least recently updated session first.
        """
        found = [
            (stored, name)
            for stored in self._sessions()
            for name in stored["state"]
            if name.startswith(_SHARED)
        ]
        return sorted(found, key=lambda each: _by_last_update(each[0]))


def _key(*names: str) -> str:
    return f" {json.dumps(names)}"


def _shared_key(stored: Stored, name: str) -> str:
    """Returns the storage key for the state that a session shares with its app or its user.

    The prefix of ``name``, either ``app:`` or ``user:``, selects between the two.
    """
    if name.startswith(State.APP_PREFIX):
        return _key(stored["app_name"])
    return _key(stored["app_name"], stored["user_id"])


def _by_last_update(stored: Stored) -> tuple[float, str, str]:
    return stored["last_update_time"], stored["user_id"], stored["id"]


def _dump(event: Event) -> Any:
    return event.model_dump(mode="json", exclude_none=True)


def _to_json(actions: EventActions) -> dict[str, Any]:
    """Returns an event's state delta as JSON-compatible values, the way ADK stores it."""
    values: dict[str, Any] = actions.model_dump(mode="json", include={"state_delta"})["state_delta"]
    return values
