"""An endpoint that reads the state of all of a service's objects, for ``perdure check``."""

import base64

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.table_scan import store_of
from perdure.core.errors import BadRequest
from perdure.core.limits import ADMIN_FORWARD_BYTES_MAX
from perdure.node.invoker.protocol.check_items import read_state

VALUE_BYTES_MAX = ADMIN_FORWARD_BYTES_MAX // 2  # leaves room for base64 in a forwarded response
AFTER = parameters.text("after", "The `next_after` value from the previous page.")
ROUTES = Routes("reading")


class ScannedValue(msgspec.Struct, kw_only=True):
    """A state value, with its object's key. Values above 16 MiB are omitted."""

    key: str
    name: str
    value_base64: Given[str] = UNSET


class StatePage(msgspec.Struct, kw_only=True):
    """A page of state. `next_partition` and `next_after` select the next page, if there is one."""

    values: list[ScannedValue]
    next_partition: Given[Count] = UNSET
    next_after: Given[str] = UNSET


@ROUTES.add(
    "GET",
    "/perdure/state/{service}",
    permission=Permission.READ,
    routing=by_partition_parameter,
    query=(AFTER,),
    errors=(400, 503),
)
async def scan_state(context: Context, request: Request) -> StatePage:
    """Get the state of all of a service's objects in pages, starting with `partition=0`."""
    partition = request.get(ONE_PARTITION)
    if partition is None:
        raise BadRequest("the partition is missing: start with partition=0")
    try:
        after = bytes.fromhex(request.get(AFTER) or "")
    except ValueError:
        raise BadRequest("after: pass the `next_after` value from the previous page") from None
    store = store_of(context, partition)
    values, following = read_state(store, request.parameters["service"], after)
    page = StatePage(
        values=[
            ScannedValue(key=each.key, name=each.name, value_base64=_encode(each.value))
            for each in values
        ]
    )
    if following is not None:
        page.next_partition, page.next_after = partition, following.hex()
    elif partition + 1 < context.gateway.partition_count:
        page.next_partition = partition + 1
    return page


def _encode(value: bytes) -> Given[str]:
    return base64.b64encode(value).decode() if len(value) <= VALUE_BYTES_MAX else UNSET
