"""``perdure reload``: switches running workers to new code without downtime."""

from contextlib import closing
from pathlib import Path

import click

from perdure.cli.admin_client import Document
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED
from perdure.cli.local_node import find_socket
from perdure.cli.options import client_options, open_client
from perdure.cli.output import plain, print_error, print_message
from perdure.core.errors import NotFound, NoWorkers, ReloadFailed
from perdure.core.limits import ENGINE_PROCESSES_MAX, HANDLER_READY_MS, HANDLER_READY_MS_MAX


@click.command()
@click.option(
    "--pid", type=int, help="Reload only the `perdure run --connect` process with this process id."
)
@click.option(
    "--timeout",
    metavar="SECONDS",
    type=click.IntRange(1, HANDLER_READY_MS_MAX // 1000),
    default=HANDLER_READY_MS // 1000,
    show_default=True,
    help="How long to wait for the new workers to become ready.",
)
@client_options
def reload(
    pid: int | None, timeout: int, admin_url: str | None, ca_file: Path | None, as_json: bool
) -> int:
    """Switch workers to new code without downtime.

    Starts new workers with the code that is now on disk. Once they are ready they take over, and
    the old workers exit when their steps have finished. If the new code can't be loaded, the old
    workers keep running and the command fails.

    Reloads the workers of `perdure up FILE` or `perdure server FILE`, and every
    `perdure run --connect` that you started in this directory.
    """
    from perdure.core.worker_group import WorkerFailed
    from perdure.sdk.serving.reloading import reload_supervisors, show_reloads

    try:
        results = reload_supervisors(pid, timeout)
    except WorkerFailed as error:
        return _fail(str(error), ReloadFailed.code)
    try:
        if pid is None and (not results or admin_url is not None or find_socket() is not None):
            results.append(_reload_node(admin_url, ca_file, timeout))
    except AdminApiError as error:
        if error.code == ReloadFailed.code:
            return _fail(error.message, error.code)
        # 0.5.0 nodes don't have the reload route, and respond with NotFound.
        if not results or error.code not in (NoWorkers.code, NotFound.code):
            raise
    finally:
        if results:  # even if reloading the node's workers failed
            show_reloads(results, as_json=as_json)
    return 0


def _fail(message: str, code: str) -> int:
    first, *traceback = message.splitlines()
    print_error(first, code)
    for line in traceback:
        print_message(plain(line))
    return FAILED


def _reload_node(admin_url: str | None, ca_file: Path | None, timeout_s: int) -> Document:
    with closing(open_client(admin_url, ca_file)) as client:
        return client.request(
            "POST",
            "/perdure/workers/reload",
            query={"timeout": str(timeout_s)},
            # Engine processes reload one at a time.
            timeout_s=(timeout_s + 1) * ENGINE_PROCESSES_MAX,
        ).document
