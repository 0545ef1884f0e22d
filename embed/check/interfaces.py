"""Detects breaking changes between a program's handlers and those registered on a server."""

from typing import Any

import msgspec

from perdure.core.errors import PerdureError
from perdure.node.registry.manifest import parse_manifest
from perdure.node.registry.versions import PROGRAM
from perdure.node.runtime.service_registration import check_discovered
from perdure.proto.check import RegisteredService
from perdure.sdk.serving.app import App
from perdure.sdk.serving.check.callers import Change, compare_service
from perdure.sdk.serving.manifest import VERSIONS, make_manifest

Document = dict[str, Any]


def find_refusal(app: App) -> str:
    """Returns the reason why a server would refuse to register ``app``.

    An invalid schedule is one such reason. The result is an empty string if the app would be
    accepted. No server is contacted.
    """
    manifest = make_manifest(app.services.values(), VERSIONS[-1], is_streaming=True)
    try:
        check_discovered(parse_manifest(manifest, None))
    except PerdureError as error:
        return error.message
    return ""


def find_changes(
    app: App, services: list[Document], deployments: list[Document], program: str = ""
) -> list[Change]:
    """Returns the changes in ``app`` that would break existing callers.

    ``services`` and ``deployments`` list what is registered on the server, which may include other
    programs. ``program`` is the name under which the app's workers connect, if known.
    """
    names = {*app.services} | find_dropped_services(app, program, services, deployments)
    ours = (msgspec.convert(each, RegisteredService) for each in services if each["name"] in names)
    return [change for service in ours for change in compare_service(app, service)]


def find_dropped_services(
    app: App, program: str, services: list[Document], deployments: list[Document]
) -> set[str]:
    """Returns the services of the program's earlier versions that nothing would serve any more."""
    ours = _find_versions(app, program, deployments)
    ids = {each["id"] for each in ours}
    moved = {each["name"] for each in services if each["deployment_id"] not in ids}
    return {name for each in ours for name in _services_of(each)} - moved - {*app.services}


def find_serving(app: App, deployments: list[Document]) -> list[Document]:
    """Returns the deployments that have any of the app's services."""
    return [each for each in deployments if _services_of(each) & {*app.services}]


def _find_versions(app: App, program: str, deployments: list[Document]) -> list[Document]:
    """Returns the deployments of a program, even if the program or its services were renamed."""
    serving = find_serving(app, deployments)
    named = [each for each in deployments if each.get("metadata", {}).get(PROGRAM) == program]
    return [each for each in named if each in serving] or serving or named


def _services_of(deployment: Document) -> set[str]:
    return {service["name"] for service in deployment["services"]}
