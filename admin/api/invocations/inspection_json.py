"""Response bodies for inspection by replay."""

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.invocations.entry_json import Payload
from perdure.proto.inspection import InspectionReport
from perdure.proto.inspection_exchange import NoReport


class InspectingWorker(msgspec.Struct, kw_only=True):
    """The worker that replayed the journal.

    `version` is the version of its program, unless it is embedded. An endpoint at an address has
    `address` instead of `version`, `machine` and `pid`.
    """

    deployment: str
    version: Given[str] = UNSET
    machine: Given[str] = UNSET
    pid: Given[Count] = UNSET
    address: Given[str] = UNSET


class Inspection(msgspec.Struct, kw_only=True):
    """The result of an inspection: one of `report`, `encoded_report` and `unavailable`.

    `encoded_report` is the report's JSON as the program's codec has encoded it. `warnings` says why
    the replay may differ from what happened, in addition to the report's own warnings.
    """

    report: Given[InspectionReport] = UNSET
    encoded_report: Given[Payload] = UNSET
    unavailable: Given[NoReport] = UNSET
    worker: Given[InspectingWorker] = UNSET
    warnings: list[str] = []
