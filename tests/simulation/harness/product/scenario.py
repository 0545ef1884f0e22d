"""The scenario model: what handlers do, and what clients and operators do to them.

A scenario is plain data. Its ``repr`` is the Python expression that rebuilds it, so a shrunk
scenario can be pasted into a regression test. Every default is the simplest choice, which is what
the shrinker tries.

A *token* is a number that identifies a call or an operation within its scenario.
"""

from typing import Literal

import msgspec


class Value(msgspec.Struct, frozen=True, tag=True, omit_defaults=True, repr_omit_defaults=True):
    """The base class of everything in a scenario."""


# --- Operations, which handlers interpret ---------------------------------------------------------


class Work(Value):
    """Runs a step that takes ``seconds``, and another ``stop_seconds`` if it is interrupted."""

    token: int
    seconds: int = 0
    stop_seconds: int = 0
    is_flaky: bool = False  # its first attempt fails
    in_background: bool = False  # the handler doesn't await it


class Exhaust(Value):
    """Runs concurrent steps that fail on each of their ``tries`` attempts, and carries on."""

    token: int
    tries: int = 2
    delay: float = 0  # before each retry. The server schedules those that exceed a second
    steps: int = 1


Rival = Literal["timeout", "signal", "result"]


class Race(Value):
    """Runs a step that backs off for a long time, and waits for a rival that takes ``seconds``."""

    token: int
    rival: Rival = "timeout"
    seconds: int = 3
    awaits_retry: bool = False  # otherwise, the step is cancelled when the rival wins


class Break(Value):
    """Runs steps that pause the invocation once, alongside a step that takes ``seconds``."""

    token: int
    seconds: int = 0
    steps: int = 1
    has_backoff: bool = False  # a further sibling is backing off


PostFailure = Literal[
    "refused",  # before the side effect, with an exception that may be retried
    "busy",  # before the side effect, with RetryLater
    "error",  # after the side effect
    "timeout",  # after the side effect
    "dropped",  # after the side effect, with a connection error that `on` covers
]


class Post(Value):
    """Runs an at-most-once step, which may fail, and carries on in any case."""

    token: int
    seconds: int = 0
    failure: PostFailure | None = None


class Loop(Value):
    """Runs a step for each of two items, and sleeps. One replay may see the items reversed.

    Before and after that, another step receives a constant that changes with each release.
    """

    token: int
    seconds: int = 0


class Gate(Value):
    """Runs a step that fails with a terminal error until the operator has fixed its bug."""

    token: int


class Sleep(Value):
    """Sleeps, and optionally ignores a cancellation that arrives meanwhile."""

    seconds: int
    catches_cancellation: bool = False


class Ask(Value):
    """Hands out an awakeable's id in a step. The handler awaits it at the end of its run."""

    token: int


class Receive(Value):
    """Waits for a signal."""

    token: int


class Approval(Value):
    """Waits for the workflow's promise."""

    token: int


class Store(Value):
    """Assigns the state of the object or workflow."""

    token: int


class Publish(Value):
    """Appends a message to the invocation's stream."""

    token: int


class Continue(Value):
    """Continues as new with the remaining operations."""


class Timeout(Value):
    """Runs operations under ``asyncio.timeout``, and carries on if it expires."""

    seconds: int
    body: "Operations" = ()


class Compensated(Value):
    """Runs operations in a saga, whose compensation takes a few seconds."""

    token: int
    body: "Operations" = ()
    calls_handler: bool = False  # the compensation is a handler rather than a step


Target = Literal[
    "plain",
    "pooled",  # has a pool with one slot and a queue of one
    "metered",  # has a rate-limited pool for each tenant
    "tuned",  # has options that change with each release
    "batch",
    "debounced",
    "object",
    "workflow",
]
GATHERED: tuple[Target, ...] = ("batch", "debounced")
KEYED: tuple[Target, ...] = ("object", "workflow")

Host = Literal[
    "main",  # has the usual workers
    "late",  # has no worker until everything else has settled, except perhaps at first
]


class Call(Value):
    """Calls a handler, which interprets ``body``. The token also serves as each of its keys."""

    token: int
    target: Target = "plain"
    body: "Operations" = ()
    is_awaited: bool = False
    unique: Literal["join", "replace"] | None = None
    deadline: int | None = None
    delay: int = 0
    is_idempotent: bool = False
    is_scoped: bool = False
    is_shared: bool = False  # the work belongs to all tenants, and is labelled accordingly
    is_elsewhere: bool = False  # the caller knows only the handler's signature
    host: Host | None = None


Operation = (
    Work | Gate | Sleep | Ask | Receive | Approval | Store | Publish | Continue | Timeout
    | Compensated | Call | Exhaust | Loop | Race | Break | Post
)  # fmt: skip
Operations = tuple[Operation, ...]


# --- Actions, which clients and operators perform -------------------------------------------------


class Action(Value, kw_only=True):
    """Something that happens ``after`` seconds after the previous action has finished."""

    after: float = 0


class Start(Action):
    """Sends the story's call, several times at once if there are ``copies``."""

    copies: int = 1
    in_bulk: bool = False  # the copies are the inputs of one `send_many`


class Manage(Action):
    """Applies an admin verb to the latest invocation of a call."""

    verb: str
    call: int


class Bulk(Action):
    """Applies an admin verb to all invocations with the tenant's label."""

    verb: str


class Rerun(Action):
    """Reruns the latest invocation of a call, from a step or from the start."""

    call: int
    from_step: str | None = None
    after_fix: bool = False  # the tenant's gates pass from now on
    interrupt: bool = False


class Answer(Action):
    """Answers the questions that the tenant's handlers have asked so far."""

    in_bulk: bool = False


class Approve(Action):
    """Resolves the promise of a workflow, whether or not it has started."""

    call: int


class Erase(Action):
    """Erases the tenant's label, or only the object or workflow of the story's call."""

    by_key: bool = False


class Deploy(Action):
    """Deploys the next release, in which the pool of ``tuned`` has this concurrency."""

    concurrency: int = 1
    keeps_version: bool = False  # the source is unchanged, as when options come from variables
    # If set, another version first serves for this long beside the old one, and is rolled back.
    bad_seconds: float = 0
    pool: str = "tuned"  # its name


class Outage(Action):
    """Stops the workers for ``seconds``, or leaves them running without a free slot."""

    seconds: float = 30
    is_busy: bool = False


class Backfill(Action):
    """Backfills past runs of the program's schedule, and then repeats the request without force."""

    runs: int = 1
    is_forced: bool = False


class PauseService(Action):
    """Pauses the handler of a target, or its whole service, and resumes it after ``seconds``."""

    target: Target = "plain"
    seconds: float = 5
    is_whole: bool = False


class Disrupt(Action):
    """Injects a fault."""


# --- Scenarios ------------------------------------------------------------------------------------


class Story(Value):
    """One tenant's call, and the actions that concern it. Stories are played concurrently."""

    call: Call
    actions: tuple[Action, ...] = ()

    @property
    def tenant(self) -> str:
        return f"tenant-{self.call.token:03}"


class Setup(Value):
    """The choices that apply to a whole scenario."""

    has_codec: bool = False
    has_hook: bool = False
    has_lazy_state: bool = False
    has_pooled_workflows: bool = False
    has_pooled_objects: bool = False
    has_reusable_workflows: bool = False
    has_brief_journals: bool = False  # for objects only
    has_sync_handlers: bool = False
    late_host_leaves_at: float = 0  # if set, that host has a worker for the first seconds
    awaits_expiry: bool = False  # the run goes on until all retention periods have ended


class Scenario(Value):
    """Stories, and the actions that concern the whole system."""

    stories: tuple[Story, ...] = ()
    actions: tuple[Action, ...] = ()
    setup: Setup = Setup()
    pauses: tuple[PauseService, ...] = ()  # concurrent with the actions
