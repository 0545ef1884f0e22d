"""Response bodies for the endpoint that shows an invocation's arguments and stack traces."""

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
    """The result of replaying an invocation to recover its arguments and stack traces.

    One of these fields is set:

    - `report` is the worker's report.
    - `encoded_report` is the same report as JSON, encoded by the program's codec.
    - `unavailable` explains why there is no report.

    `warnings` lists reasons why the replay may differ from the original run. The report can contain
    further warnings.
    """

    report: Given[InspectionReport] = UNSET
    encoded_report: Given[Payload] = UNSET
    unavailable: Given[NoReport] = UNSET
    worker: Given[InspectingWorker] = UNSET
    warnings: list[str] = []
