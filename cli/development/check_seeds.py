"""Hash seed handling for ``perdure check``.

The command runs with a different seed from the workers, to expose code that depends on set order.
"""

import os
import sys
from contextlib import suppress

import click

from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.core.errors import NodeUnreachable, UnexpectedAnswer
from perdure.core.processes.child_process import start_child
from perdure.core.processes.hash_seed import VARIABLE

_USER_SEED = "_PERDURE_USER_HASH_SEED"


def has_fixed_seed() -> bool:
    """Returns whether ``PYTHONHASHSEED`` is set to a number.

    If so, the workers probably use the same seed, which would hide any dependence on set order.
    """
    return os.environ.get(VARIABLE, "").isdecimal()


def rerun_with_random_seed(context: click.Context) -> int:
    """Reruns the command in a child process with a random hash seed. Returns its exit code."""
    command = [sys.executable, "-P", "-m", "perdure", "check"]
    for parameter in context.command.params:
        value = context.params.get(parameter.name or "")
        if isinstance(parameter, click.Option) and value:
            command.append(parameter.opts[0] + ("" if value is True else f"={value}"))
    variables = {VARIABLE: "random", _USER_SEED: os.environ[VARIABLE]}
    code = start_child([*command, "--", context.params["program"]], env=variables).join()
    return code if code >= 0 else 1


def find_worker_seeds(admin: AdminClient) -> list[str]:
    """Returns the ``PYTHONHASHSEED`` values that the workers may be using.

    The list has the seed that the user had set before ``rerun_with_random_seed``, if any, followed
    by the seed that the server gives to its workers, if it can be fetched.
    """
    seeds = [os.environ[_USER_SEED]] if _USER_SEED in os.environ else []
    with suppress(AdminApiError, NodeUnreachable, UnexpectedAnswer):
        if isinstance(seed := admin.get("/perdure/workers/hash-seed").get("seed"), int):
            seeds.append(str(seed))
    return seeds
