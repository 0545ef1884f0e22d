"""Response bodies for inspection by replay."""

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.invocations.entry_json import Payload
from perdure.proto.inspection import InspectionReport
from perdure.proto.inspection_exchange import NoReport


class InspectingWorker(msgspec.Struct, kw_only=True):
    """The worker that replayed the journal.

    `version` is the program's version, and is omitted for an embedded worker. An HTTP endpoint has
    `address` instead of `version`, `machine` and `pid`.
    """

    deployment: str
    version: Given[str] = UNSET
    machine: Given[str] = UNSET
    pid: Given[Count] = UNSET
    address: Given[str] = UNSET


class Inspection(msgspec.Struct, kw_only=True):
    """The result of an inspection. One of `report`, `encoded_report` or `unavailable` is set.

    `encoded_report` is the report's JSON, encoded by the program's codec. `warnings` supplements
    the report's own warnings with reasons why the replay may differ from the original run.
    """

    report: Given[InspectionReport] = UNSET
    encoded_report: Given[Payload] = UNSET
    unavailable: Given[NoReport] = UNSET
    worker: Given[InspectingWorker] = UNSET
    warnings: list[str] = []
