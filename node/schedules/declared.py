"""Reads the schedules that handlers declare in their ``perdure.schedule`` metadata.

A declaration is a cron expression, an interval, or a JSON object with the schedule's fields. The
first two forms may be followed by a time zone. The schedule is named ``Service/handler``.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC
from urllib.parse import quote

import msgspec

from perdure.core.errors import BadRequest, PerdureError
from perdure.core.structured_logging import logger
from perdure.engine.tables.schedules import Definition
from perdure.node.registry.manifest import Discovered
from perdure.node.registry.model import Registry, Service
from perdure.node.registry.reusable import reusable_kind
from perdure.node.schedules.calls import check_workflow
from perdure.node.schedules.fields import (
    ScheduleFields,
    check_name,
    check_new_cron,
    read_definition,
)
from perdure.node.schedules.intervals import read_interval
from perdure.node.schedules.zones import find_zone, is_meant_as_zone

log = logger("schedules")

METADATA = "perdure.schedule"


def declared_schedules(registry: Registry) -> dict[str, Definition]:
    """Returns the schedules declared by each service's latest revision, keyed by schedule name.

    Invalid declarations are logged and skipped. A removed service declares nothing.
    """
    schedules: dict[str, Definition] = {}
    for service, deployment in registry.latest.items():
        if service in registry.deployments[deployment].removed_services:
            continue
        for handler in registry.deployments[deployment].services[service].handlers.values():
            text = handler.metadata.get(METADATA)
            if text is None:
                continue
            name = f"{service}/{handler.name}"
            try:
                schedules[check_name(name)] = read_declaration(text, service, handler.name)
            except PerdureError as error:
                log.warning("schedule.declared.invalid", schedule=name, reason=error)
    return schedules


def find_declared(registry: Registry, name: str) -> Definition | None:
    """Returns the schedule that the latest code declares under a name, if there is a valid one."""
    service_name, _, handler_name = name.partition("/")
    service = registry.service(service_name)
    if service is None or (handler := service.handlers.get(handler_name)) is None:
        return None
    deployment = registry.deployments[registry.latest[service_name]]
    if METADATA in handler.metadata and service_name not in deployment.removed_services:
        with suppress(PerdureError):
            return read_declaration(handler.metadata[METADATA], service_name, handler_name)
    return None


def check_declarations(discovered: Discovered, registry: Registry | None = None) -> None:
    """Validates the schedules of services that are being registered.

    Without a ``registry``, it isn't known which cron expressions are new, so none counts as new.

    Raises:
        BadRequest: A declaration is invalid. The message identifies the handler.
    """
    for service in discovered.services:
        for handler in service.handlers.values():
            text, name = handler.metadata.get(METADATA), f"{service.name}/{handler.name}"
            try:
                if text is not None:
                    check_name(name)
                    declared = read_declaration(text, service.name, handler.name)
                    if service.type.is_keyed and declared.call.count("/") == 1:
                        raise BadRequest("a schedule for an object needs a `key`")
                    if registry is not None:
                        check_new_cron(
                            declared, _list_deployed(registry, service.name, handler.name)
                        )
                    check_workflow(declared, reusable_kind(service, handler) or handler.kind)
            except BadRequest as error:
                reason = f"the schedule of {name} can't be used: {error.message}"
                raise BadRequest(reason) from error


def _list_deployed(registry: Registry, service: str, handler: str) -> Iterator[Definition]:
    """Yields a handler's schedules in all deployments, since any of their workers may reconnect."""
    services = (each.services.get(service) for each in registry.deployments.values())
    handlers = (each.handlers.get(handler) for each in services if each is not None)
    for text in {each.metadata.get(METADATA) for each in handlers if each is not None}:
        with suppress(BadRequest):
            yield from [read_declaration(text, service, handler)] if text is not None else []


def without_declarations(discovered: Discovered) -> Discovered:
    """Returns a copy of ``discovered`` with the schedule metadata removed from every handler."""
    replace = msgspec.structs.replace
    services: list[Service] = []
    for service in discovered.services:
        handlers = {
            name: replace(
                handler, metadata={k: v for k, v in handler.metadata.items() if k != METADATA}
            )
            for name, handler in service.handlers.items()
        }
        services.append(replace(service, handlers=handlers))
    return replace(discovered, services=tuple(services))


class DeclaredFields(ScheduleFields, frozen=True, kw_only=True):
    """The fields of a schedule that a handler declares.

    The ``call`` field is derived from the handler. A keyed service must also set the ``key`` field.
    """

    call: str = ""
    key: str | None = None


def read_declaration(text: str, service: str, handler: str) -> Definition:
    """Parses the schedule in a handler's metadata.

    Raises:
        BadRequest: The declaration is invalid.
    """
    if text.lstrip().startswith("{"):
        try:
            fields = msgspec.json.decode(text, type=DeclaredFields)
        except msgspec.MsgspecError as error:
            raise BadRequest(f"{METADATA}: {error}") from error
    else:
        when, zone = _split_zone(text.strip())
        is_cron = "*" in when or len(when.split()) >= 5
        is_interval = when[:1] in ("P", "R") or (when[:1].isdigit() and not is_cron)
        cron, every = ("", when) if is_interval else (when, "")
        fields = DeclaredFields(cron=cron, every=every, zone=zone)
    path = [service, handler] if fields.key is None else [service, fields.key, handler]
    call = "/".join(quote(part, safe="{}:") for part in path)
    return read_definition(msgspec.structs.replace(fields, call=call), is_from_code=True)


def _split_zone(text: str) -> tuple[str, str]:
    """Splits a schedule declaration into ``(expression, time zone)``.

    The zone defaults to UTC.

    Raises:
        BadRequest: The last word looks like a misspelled time zone.
    """
    when, _, last = text.rpartition(" ")
    try:
        find_zone(last)
    except ValueError as error:
        # Report a misspelled zone, unless the last word could be part of the expression.
        if is_meant_as_zone(last) and ("/" in last or _is_whole(when)) and not _is_interval(text):
            raise BadRequest(str(error)) from error
        return text, "UTC"
    return when, last


def _is_whole(when: str) -> bool:
    """Returns whether ``when`` looks like a complete cron expression or interval."""
    return when.startswith("@") or len(when.split()) >= 5 or _is_interval(when)


def _is_interval(text: str) -> bool:
    try:
        read_interval(text, "", UTC)
    except ValueError:
        return False
    return True
