"""Request and response bodies exchanged with partition leaders during an erasure."""

import msgspec

from perdure.admin.api.http.json_types import Count


class ErasedObject(msgspec.Struct, frozen=True, order=True):
    """Identifies an object or workflow. `scope` is empty if it is unscoped."""

    service: str
    key: str
    scope: str = ""


class ErasedCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """An invocation that an erasure visits because it is related to something being erased.

    - `parent` is the erased invocation that caused this one.
    - `is_shared` is true if the invocation may have other callers.
    - `workflow` is the erased workflow whose handler the invocation runs.
    - If `object` is set, the erasure only checks whether the invocation has expired and left data
      in that object.
    """

    id: str
    parent: str | None = None
    is_shared: bool = False
    workflow: ErasedObject | None = None
    object: ErasedObject | None = None


class ErasureStep(msgspec.Struct, kw_only=True):
    """A request for a partition's leader to process one page of rows during an erasure.

    If `table` is set, the leader searches that table. Otherwise, it erases the invocations selected
    by `calls`, `object` or `label`, in that order of precedence.

    - `cursor` is where the page starts. It comes from the previous response.
    - `values` contains the label value and object keys being erased.
    - `pools` lists the pools named after those values.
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

    - `origins` lists the invocations that caused this one.
    - `callers` lists the invocations whose calls were combined into this one.
    - `owners` pairs the ID of an origin or caller with the hash of the object that it ran on.
    - `workflow` is set for a call to one of a workflow's shared handlers.
    - `is_spared` is true if the invocation has a different value for the label being erased.
    - `has_input` is true if the invocation is a batch, and one of its inputs has the erased label.
    - `is_first_input` is true if the batch's first input has the erased label.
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
    """A partition leader's response to an `ErasureStep`, with what it found in one page of rows.

    A step that erases invocations lists them in `ids`. It also reports what they interacted with,
    in `callers`, `callees`, `object_calls`, `shared`, `objects`, `workflows` and `pools`.

    A step that searches a table reports its findings in `links` and `warnings`.

    `is_stateless` is true if the step's `object` had neither state nor promises.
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
    is_stateless: bool = False


def merge_page(total: ErasedPage, page: ErasedPage) -> None:
    """Merges ``page`` into ``total``, keeping only what the report and later steps need."""
    total.callers |= page.callers
    total.objects |= page.objects
    total.object_calls |= page.object_calls
    total.workflow_keys |= page.workflow_keys
    total.shared |= page.shared
    total.workflows |= page.workflows
    total.pools |= page.pools
    total.warnings |= page.warnings
