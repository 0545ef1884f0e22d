"""The part of ``perdure invocations purge`` that deletes an unstarted workflow's promises."""

from typing import cast

from perdure.cli.admin_client import path_to
from perdure.cli.errors import AdminApiError
from perdure.cli.options import CliContext, confirm
from perdure.cli.output import print_message

_FORBIDDEN = 403


def purge_promises(context: CliContext, query: dict[str, str], yes: bool, dry_run: bool) -> None:
    """Asks for confirmation and deletes the promises, if ``query`` selects a whole key."""
    if query.keys() != {"service", "key"}:
        return
    path = path_to("/perdure/promises", query["service"], query["key"])
    try:
        preview = context.client.request("DELETE", path, query={"dry_run": "true"}).document
    except AdminApiError as error:  # The key's invocations can still be purged.
        if error.status != _FORBIDDEN:
            raise
        print_message(f"Promises were not purged: {error.message}")
        return
    if names := ", ".join(cast(list[str], preview["promises"])):
        what = f"the promises of the unstarted workflow {query['service']}/{query['key']} ({names})"
        if dry_run:
            print_message(f"This would delete {what}.")
            return
        confirm(f"Delete {what}?", yes)
        context.client.request("DELETE", path)
        print_message(f"Deleted {what}.")
