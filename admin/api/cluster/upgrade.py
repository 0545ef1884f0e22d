"""Endpoints for inspecting and finalizing an upgrade.

An operator can put an upgrade on hold, so that it can still be rolled back. The new release's
features and storage formats then stay disabled until the upgrade is finalized.
"""

import msgspec

import perdure
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.pending_features import check_finalizable, features_after
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.node.runtime.modes import as_cluster

DRY_RUN = parameters.flag("dry_run", "Only check that the upgrade can be finalized.")
ROUTES = Routes("cluster")


class Upgrade(msgspec.Struct):
    """The state of the upgrade to this node's release.

    - `is_held` is true while the upgrade is waiting for an operator to finalize it.
    - `is_complete` is true once all nodes have agreed to the release's formats, and this node's
      partitions use them.
    - `features` lists the features that are unavailable until the upgrade is finalized.
    """

    release: str
    is_held: bool
    is_complete: bool
    features: list[str]


@ROUTES.add("GET", "/perdure/cluster/upgrade", permission=Permission.LOOK, is_filtered=True)
async def get_upgrade(context: Context, request: Request) -> Upgrade:
    """Get the upgrade's status, and the features that are disabled until it is finalized."""
    return _upgrade(context)


@ROUTES.add(
    "PATCH",
    "/perdure/cluster/finalize",
    permission=Permission.OWN,
    query=(DRY_RUN,),
    errors=(409, 503),
)
async def finalize_upgrade(context: Context, request: Request) -> Upgrade:
    """Finalize an upgrade. Earlier releases can't open the data afterwards."""
    upgrade, plane = context.runtime.upgrade, context.cluster.control_plane
    await upgrade.load()
    if plane is not None and not _upgrade(context).is_complete:
        await plane.membership.refresh()
        status = context.cluster.status()
        check_finalizable([(node.value, status.is_up(node)) for node in status.nodes])
    if not request.get(DRY_RUN):
        await upgrade.finalize()
    return _upgrade(context)


def _upgrade(context: Context) -> Upgrade:
    runtime = context.runtime
    held, cluster = runtime.upgrade.held_version, as_cluster(runtime)
    is_agreed = cluster is None or not cluster.older_nodes(APPLY_VERSION)
    is_applied = all(
        local.processor.store.apply_version >= APPLY_VERSION
        for local in runtime.partitions
        if cluster is None or cluster.is_replica(local.processor.partition)
    )
    return Upgrade(
        release=perdure.__version__,
        is_held=bool(held),
        is_complete=not held and is_agreed and is_applied,
        features=features_after(held) if held else [],
    )
