"""Entry point of ``perdure``: finds the command, runs it, and prints failures with advice.

Each command is imported only when it is called, because imports take most of its time.
"""

import errno
import gc
import importlib
import os
import signal
import sys
from collections.abc import Callable, Sequence

import click

import perdure
from perdure.cli import exit_codes
from perdure.cli.errors import AdminApiError
from perdure.cli.output import print_error
from perdure.core.errors import NodeUnreachable, PerdureError, UnexpectedAnswer
from perdure.core.extras import ServerMissing, needing_server

# For each command its location, and its summary for `perdure --help`, which imports no command.
VERBS = {
    "up": ("perdure.cli.up:up", "Start a node without any configuration."),
    "server": ("perdure.cli.server:server", "Run a node in the foreground."),
    "init": (
        "perdure.cli.init:init",
        "Write a first service, its test, and a skill for coding agents.",
    ),
    "dev": ("perdure.cli.dev:dev", "Run a Python program with its own engine, and reload it."),
    "run": ("perdure.cli.run:run", "Serve the services of a Python program."),
    "reload": ("perdure.cli.reload:reload", "Switch workers to new code without downtime."),
    "check": ("perdure.cli.check:check", "Check whether new code fits the invocations in flight."),
    "config": (
        "perdure.cli.config:config",
        "Show all settings, and where their values come from.",
    ),
    "deployments": (
        "perdure.cli.deployments:deployments",
        "Register services, and manage their deployments.",
    ),
    "workers": ("perdure.cli.workers:workers", "Show the workers that are connected."),
    "services": (
        "perdure.cli.services:services",
        "Show services, and change their settings.",
    ),
    "invocations": (
        "perdure.cli.invocations:invocations",
        "Show invocations; cancel, kill, pause, resume or purge them.",
    ),
    "erase": ("perdure.cli.erase:erase", "Erase everything with a label value or an object key."),
    "limits": (
        "perdure.cli.limits:limits",
        "Limit how many invocations run, start and wait in scopes and shared pools.",
    ),
    "streams": (
        "perdure.cli.streams:streams",
        "Show streams, read and delete them; call a worker when they grow.",
    ),
    "schedules": (
        "perdure.cli.schedules:schedules",
        "Call handlers at planned times.",
    ),
    "hooks": (
        "perdure.cli.hooks:hooks",
        "Call a handler or a URL when invocations fail, end or are paused.",
    ),
    "webhooks": (
        "perdure.cli.webhooks:webhooks",
        "Let other systems call handlers by signed webhooks.",
    ),
    "kafka-clusters": (
        "perdure.cli.kafka_clusters:kafka_clusters",
        "Add Kafka clusters, whose topics can call handlers.",
    ),
    "databases": (
        "perdure.cli.databases:databases",
        "Add PostgreSQL databases, whose outboxes can call handlers.",
    ),
    "subscriptions": (
        "perdure.cli.subscriptions:subscriptions",
        "Call a handler for each record of a Kafka topic, or row of an outbox.",
    ),
    "sql": ("perdure.cli.sql:sql", "Run a read-only SQL statement."),
    "state": ("perdure.cli.state:state", "Show and change the state of virtual objects."),
    "snapshots": (
        "perdure.cli.snapshots:snapshots",
        "Take, check, split and restore snapshots.",
    ),
    "cluster": (
        "perdure.cli.cluster:cluster",
        "Show the status of a cluster, or create one.",
    ),
    "nodes": (
        "perdure.cli.nodes:nodes",
        "Show the nodes of a cluster; drain, resume or remove them.",
    ),
    "partitions": (
        "perdure.cli.partitions:partitions",
        "Show partitions; move, pin or freeze their leaders.",
    ),
    "disk": ("perdure.cli.disk:disk", "Show the disk space of a node, and compact its tables."),
    "log": (
        "perdure.cli.log:log",
        "Show the logs of partitions; compare their replicas, or end segments.",
    ),
    "metadata": (
        "perdure.cli.metadata:metadata",
        "Show the cluster's metadata; back it up, or restore it.",
    ),
    "auth": (
        "perdure.cli.auth:auth",
        "Manage API keys, and close ports for callers without one.",
    ),
    "audit": (
        "perdure.cli.audit:audit",
        "Show the audit log, and check that it is whole.",
    ),
    "doctor": (
        "perdure.cli.doctor:doctor",
        "Check a node, and everything that it depends on.",
    ),
    "identity": (
        "perdure.cli.identity:identity",
        "Create and show the key that signs requests to services.",
    ),
    "tls": (
        "perdure.cli.tls:tls",
        "Create certificates for the ports of nodes.",
    ),
    "version": (
        "perdure.cli.version:version",
        "Show the version and the supported service protocol versions.",
    ),
}

_EXITS = "\b\nExit codes:\n" + "\n".join(
    f"  {code:<4} {meaning}" for code, meaning in exit_codes.MEANINGS.items()
)

_ADVICE = {
    "META0003": "check that the service is running, and that the node can reach this address",
    "META0006": "if the change of type is intended, register with --breaking",
    "META0014": "register with --use-http1.1, or run the service with a server for HTTP/2, such as "
    "hypercorn",
    "META0102": "see `perdure deployments list`",
    "META0103": "see `perdure services list`",
    "SNAP0004": "see `perdure config` for snapshots.destination, and the node's log",
}


class _Verbs(click.Group):
    """Finds commands in ``VERBS``, and imports the one that is called."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in VERBS:
            return None
        module, _, name = VERBS[cmd_name][0].partition(":")
        with needing_server(f"perdure {cmd_name}"):
            command = getattr(importlib.import_module(module), name)
            gc.freeze()  # or the next collection would search all that was loaded
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, line) for name, (_, line) in VERBS.items()])


@click.group(
    cls=_Verbs,
    epilog=_EXITS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(perdure.__version__, "-V", "--version", message="perdure %(version)s")
def cli() -> None:
    """perdure: a durable execution server, compatible with Restate SDKs.

    Python programs: `perdure dev shop.py` runs them with an engine of their own.

    Services that run beside a server: `perdure up`, then `perdure deployments register URL`.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs a command, and ends the process with one of the listed exit codes."""
    if os.getpid() == 1:
        # The kernel sends the first process of a container only signals that it handles. A node
        # handles SIGTERM after loading for a second. Until then it has the effect of Ctrl-C.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not sys.stdout:  # the parent process has closed it
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115  # stays open until the process ends
    reconfigure: Callable[..., object] | None = getattr(sys.stdout, "reconfigure", None)
    if reconfigure is not None:
        # Characters that the terminal's encoding lacks are written as escapes.
        reconfigure(errors="backslashreplace")
    sys.exit(run(sys.argv[1:] if arguments is None else list(arguments)))


def run(arguments: list[str]) -> int:
    """Runs a command, and returns its exit code. Failures are printed to stderr."""
    try:
        outcome: object = cli.main(arguments, prog_name="perdure", standalone_mode=False)
    except click.exceptions.Exit as done:
        return done.exit_code
    except (click.Abort, KeyboardInterrupt):
        print_error("interrupted")
        return exit_codes.INTERRUPTED
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except AdminApiError as refused:
        _print_refusal(refused)
        return exit_codes.FAILED
    except PerdureError as error:
        print_error(error.message, error.code, advice=_advice(error))
        return exit_codes.exit_code(error)
    except ServerMissing as missing:
        print_error(str(missing))
        return exit_codes.FAILED
    except BrokenPipeError:
        # The program that reads the output, such as `head`, has ended.
        _discard_output()
        return exit_codes.FAILED
    except Exception as error:  # bulkhead: any other failure is printed as a bug
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            _discard_output()
            print_error("no space left on the disk that the output goes to")
            return exit_codes.FAILED
        if isinstance(error, UnicodeEncodeError) and "surrogates" in error.reason:
            print_error(f"{error.object!r} is not valid UTF-8")
            return exit_codes.USAGE
        import traceback

        traceback.print_exc()
        print_error(f"this is a bug in perdure: {error!r}", advice="report it with the text above")
        return exit_codes.BUG
    return outcome if isinstance(outcome, int) else 0


def _discard_output() -> None:
    """Redirects stdout to /dev/null, also for the data that the interpreter flushes at its end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _print_refusal(refused: AdminApiError) -> None:
    advice = _ADVICE.get(refused.code or "")
    where = f"{refused.request} (answered {refused.status})"
    print_error(refused.message, refused.code, where, advice)


def _advice(error: PerdureError) -> str | None:
    if isinstance(error, NodeUnreachable):
        return (
            "start a node with `perdure up`, or set the address of another one with --admin-url "
            "or PERDURE_ADMIN_URL"
        )
    if isinstance(error, UnexpectedAnswer):
        return "set the node's admin address (port 9070 by default) with --admin-url"
    return None


if __name__ == "__main__":
    main()
