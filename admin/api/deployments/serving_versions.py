"""An endpoint that reports which versions serve calls on each node, and which could return."""

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, on_receiving_node
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.engine.commands.apply_version import WITHDRAWN_VERSIONS
from perdure.node.registry.model import Registry
from perdure.node.registry.versions import (
    PROGRAM,
    code_version,
    find_serving,
    is_program,
    preferred_version,
)

PATH = "/perdure/rollback"
ROUTES = Routes("deployments")


class NodeVersions(msgspec.Struct, kw_only=True):
    """One node's view of the programs' versions, which are identified by deployment ID.

    - `serving` maps each service that has a worker to the version that receives its new calls.
    - `connected` lists the versions that have workers.
    - `kept` lists those that a supervisor can restore, from a standby or a symlinked release.
    - `replaceable` lists those that such supervisors are running.
    """

    node: str
    leads_partitions: bool
    serving: dict[str, str]
    connected: list[str]
    kept: list[str]
    replaceable: list[str]


class ProgramVersion(msgspec.Struct, kw_only=True):
    """A registered version of a program. A preferred one gets new calls while it has workers."""

    deployment: str
    program: str
    version: str
    services: list[str]
    is_preferred: bool
    is_withdrawn: bool


class ServingVersions(msgspec.Struct):
    """The view of every live node. `is_complete` is false if one of them didn't respond."""

    nodes: list[NodeVersions]
    versions: list[ProgramVersion] = []
    is_complete: bool = True


@ROUTES.add("GET", PATH, permission=Permission.DEPLOY, routing=on_receiving_node, errors=(501,))
async def list_serving_versions(context: Context, request: Request) -> ServingVersions:
    """List the versions that serve calls, and those that a rollback can return to."""
    if request.get(ONE_PARTITION) is not None:
        return ServingVersions([_describe_node(context)])
    check_available(context)
    return await survey(context)


def check_available(context: Context) -> None:
    """Raises ``NotImplementedHere`` while some nodes would ignore a withdrawal."""
    context.gateway.check_version(WITHDRAWN_VERSIONS, "rollbacks")


async def survey(context: Context) -> ServingVersions:
    others = await query_other_nodes(context, PATH, ServingVersions, {})
    nodes = [node for result in others.results.values() for node in result.nodes]
    versions = _list_versions(context.registry.registry)
    return ServingVersions([_describe_node(context), *nodes], versions, not others.failed)


def _list_versions(registry: Registry) -> list[ProgramVersion]:
    preferred = {preferred_version(registry, name).id for name in registry.latest}
    return [
        ProgramVersion(
            deployment=each.id,
            program=each.metadata[PROGRAM],
            version=code_version(each),
            services=sorted(each.services),
            is_preferred=each.id in preferred,
            is_withdrawn=each.is_withdrawn,
        )
        for each in filter(is_program, registry.deployments.values())
    ]


def _describe_node(context: Context) -> NodeVersions:
    registry, presence = context.registry.registry, context.registry.presence
    offers = [each for each in context.standby_offers() if each.kept]
    return NodeVersions(
        node=context.config.node_name,
        leads_partitions=bool(context.runtime.partitions),
        serving=find_serving(registry, presence),
        connected=[id for id, each in registry.deployments.items() if presence.has_workers(each)],
        kept=sorted({id for offer in offers for id in offer.kept}),
        replaceable=sorted({id for offer in offers for id in offer.running}),
    )
