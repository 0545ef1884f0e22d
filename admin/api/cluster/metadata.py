"""Read-only endpoints for inspecting and backing up the metadata store."""

import base64

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.metadata_json import (
    Metadata,
    MetadataBackup,
    Register,
    Registers,
    metadata_json,
    register_json,
)
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.metadata_inspection import MetadataInspector
from perdure.core.errors import MetadataUnavailable

PREFIX = parameters.text("prefix", "Return only registers whose keys start with this prefix.")
ROUTES = Routes("metadata")


@ROUTES.add("GET", "/perdure/metadata", permission=Permission.LOOK, is_filtered=True, errors=(503,))
async def get_metadata(context: Context, request: Request) -> Metadata:
    """Get the status of the metadata store and each of its members.

    The response is 200 even if the metadata can't be read.
    """
    status = await _inspector(context).status()
    return metadata_json(status, context.cluster.backend)


@ROUTES.add(
    "GET", "/perdure/metadata/registers", permission=Permission.OWN, query=(PREFIX,), errors=(503,)
)
async def list_registers(context: Context, request: Request) -> Registers:
    """List the metadata store's registers (versioned key-value entries), sorted by key."""
    registers = await _inspector(context).registers(request.get(PREFIX) or "")
    return Registers([register_json(each) for each in registers])


@ROUTES.add(
    "GET", "/perdure/metadata/registers/{register}", permission=Permission.OWN, errors=(404, 503)
)
async def get_register(context: Context, request: Request) -> Register:
    """Get a metadata register's version and value. Slashes in its key must be percent-encoded."""
    register = await _inspector(context).get(request.parameters["register"])
    return register_json(register)


@ROUTES.add("GET", "/perdure/metadata/backup", permission=Permission.OWN, errors=(503,))
async def back_up_metadata(context: Context, request: Request) -> MetadataBackup:
    """Get a point-in-time backup of the metadata store."""
    content = await _inspector(context).backup()
    cluster = context.cluster.status().cluster
    return MetadataBackup(cluster.name, cluster.fingerprint, base64.b64encode(content).decode())


def _inspector(context: Context) -> MetadataInspector:
    if context.cluster.metadata is None:
        raise MetadataUnavailable("this node's metadata store isn't open")
    return context.cluster.metadata
