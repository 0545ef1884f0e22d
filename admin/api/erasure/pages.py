"""The requests that an erasure sends to the leaders of partitions, and their responses."""

import msgspec

from perdure.admin.api.http.json_types import Count


class ErasedObject(msgspec.Struct, frozen=True, order=True):
    """An object or workflow. `scope` is empty outside of scopes."""

    service: str
    key: str
    scope: str = ""


class ErasedCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """An invocation that `parent` has caused, or that is a call to an erased `workflow`.

    `is_shared` means that the invocation may have other callers. If `object` is set, the step only
    checks whether the invocation has expired and left data in that object.
    """

    id: str
    parent: str | None = None
    is_shared: bool = False
    workflow: ErasedObject | None = None
    object: ErasedObject | None = None


class ErasureStep(msgspec.Struct, kw_only=True):
    """One page of erasure work in a partition.

    If `table` is set, the step searches it. Otherwise, it erases the invocations selected by the
    first of `calls`, `object` and `label` that is set. `values` are the erased label value and
    keys, and `pools` are the pools that were named after them.
    """

    partition: Count
    label: tuple[str, str] | None = None
    object: ErasedObject | None = None
    cursor: str = ""
    dry_run: bool = False
    table: Count | None = None
    calls: list[ErasedCall] = []
    values: set[str] = set()
    pools: set[str] = set()


class ErasureLink(msgspec.Struct, frozen=True, omit_defaults=True):
    """How an invocation is related to other invocations and to objects.

    `origins` are the invocations that caused it, and `callers` are the invocations that share it.
    `owners` pairs an origin or caller with the hash of its object. `workflow` is set for a call to
    one of a workflow's shared handlers. For a batch, `has_input` is true if any input has the
    erased label, and `is_first_input` if the first input does. `is_spared` is true if the
    invocation has a different value for the label.
    """

    id: str
    origins: tuple[str, ...] = ()
    callers: tuple[str, ...] = ()
    owners: tuple[tuple[str, str], ...] = ()
    workflow: ErasedObject | None = None
    is_shared: bool = False
    is_spared: bool = False
    has_started: bool = False
    is_awaited: bool = False
    has_input: bool = False
    is_first_input: bool = False
    is_open_batch: bool = False


class ErasedPage(msgspec.Struct, kw_only=True):
    """The findings of an erasure step.

    `ids` are the invocations that the step erases. `callers`, `callees`, `object_calls`, `shared`,
    `objects`, `workflows` and `pools` list what those invocations interacted with. `links` and
    `warnings` come from searching a table.
    """

    count: Count = 0
    callers: set[str] = set()
    objects: set[ErasedObject] = set()
    workflow_keys: set[str] = set()
    cursor: str = ""
    ids: set[str] = set()
    callees: set[str] = set()
    object_calls: set[ErasedCall] = set()
    shared: set[str] = set()
    workflows: set[ErasedObject] = set()
    pools: set[str] = set()
    links: list[ErasureLink] = []
    warnings: set[str] = set()


def merge_page(total: ErasedPage, page: ErasedPage) -> None:
    """Adds the parts of a page that the report and later steps need to ``total``."""
    total.callers |= page.callers
    total.objects |= page.objects
    total.object_calls |= page.object_calls
    total.workflow_keys |= page.workflow_keys
    total.shared |= page.shared
    total.workflows |= page.workflows
    total.pools |= page.pools
    total.warnings |= page.warnings
