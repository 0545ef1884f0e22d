"""The entry point of the CLI, which dispatches commands and converts errors to exit codes.

Commands are imported lazily, because imports dominate their startup time.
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
from perdure.core.errors import DataDirectoryLocked, NodeUnreachable, PerdureError, UnexpectedAnswer
from perdure.core.extras import ServerMissing, needing_server

# The commands by task, with their summaries, so that `perdure --help` needn't import any of them.
# Each section has a title and a subpackage. A command is defined by the function of the same name,
# in that subpackage's module of the same name.
SECTIONS = {
    ("Development", "development"): {
        "init": "Create a starter project.",
        "dev": "Run a Python program for development, reloading it on save.",
        "call": "Call a handler, follow its steps and print its result.",
        "check": "Check that new code is compatible with in-flight invocations.",
        "debug": "Replay an invocation locally in a debugger.",
    },
    ("Running nodes and workers", "running"): {
        "up": "Start a node, optionally with workers for a Python program.",
        "server": "Run a node under a service manager or in a container.",
        "run": "Serve a Python program's handlers for a separate server.",
        "reload": "Switch workers to new code without downtime.",
        "rollback": "Return all calls to the last good version of a program.",
        "config": "Show the effective settings and where they come from.",
    },
    ("Services", "services"): {
        "deployments": "Register and manage deployments.",
        "services": "Inspect, configure and pause services.",
        "workers": "Inspect connected workers.",
        "limits": "Manage concurrency limits, rate limits and batching.",
    },
    ("Invocations and data", "invocations"): {
        "invocations": "Inspect and manage invocations.",
        "state": "View and edit the state of virtual objects and workflows.",
        "streams": "Read, delete and subscribe to streams.",
        "sql": "Query invocations and state with SQL.",
        "erase": "Permanently erase data by label or object key.",
    },
    ("Schedules and integrations", "integrations"): {
        "schedules": "Manage cron and interval schedules.",
        "hooks": "Send notifications when invocations fail, finish or pause.",
        "webhooks": "Receive signed webhooks from other systems.",
        "subscriptions": "Call handlers from Kafka topics and PostgreSQL outboxes.",
        "kafka-clusters": "Manage Kafka clusters for subscriptions.",
        "databases": "Manage PostgreSQL databases for outbox subscriptions.",
    },
    ("Operations", "operations"): {
        "doctor": "Diagnose problems with a node and its dependencies.",
        "snapshots": "Back up and restore data with snapshots.",
        "disk": "Show disk usage and compact tables.",
        "cluster": "Inspect and configure a cluster.",
        "nodes": "Inspect, replace and remove cluster nodes.",
        "partitions": "Inspect partitions and control their leaders.",
        "log": "Inspect, verify and repair the partitions' logs.",
        "metadata": "Inspect, back up and restore the cluster's metadata.",
        "version": "Show the version and supported service protocols.",
    },
    ("Security", "security"): {
        "auth": "Manage API keys, tokens and permissions.",
        "audit": "Search and verify the audit log.",
        "tls": "Create TLS certificates for nodes.",
        "identity": "Manage the key that signs requests to services.",
    },
}
# Maps each command to its subpackage.
VERBS = {name: package for (_, package), section in SECTIONS.items() for name in section}

_EXITS = "\b\nExit codes:\n" + "\n".join(
    f"  {code:<4} {meaning}" for code, meaning in exit_codes.MEANINGS.items()
)

_ADVICE = {
    "META0003": "check that the service is running and that the node can reach this address",
    "META0006": "if you meant to change the service's type, register with --breaking",
    "META0014": "register with --use-http1.1, or run the service on an HTTP/2 server such as "
    "hypercorn",
    "META0102": "see `perdure deployments list`",
    "META0103": "see `perdure services list`",
    "SNAP0004": "see `perdure cluster status` and the node's log",
}
_SECOND_NODE = (
    "a second node on this machine needs its own data directory and three ports, such as "
    "`--base-dir second-data --ingress-address 127.0.0.1:8081 --admin-address 127.0.0.1:9071 "
    "--bind-address 127.0.0.1:6122`. Other commands then need `--admin-url localhost:9071`"
)


class _Verbs(click.Group):
    """A command group that lists the commands in ``VERBS`` and imports them on demand."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in VERBS:
            return None
        name = cmd_name.replace("-", "_")
        with needing_server(f"perdure {cmd_name}"):
            module = importlib.import_module(f"perdure.cli.{VERBS[cmd_name]}.{name}")
            command = getattr(module, name)
            gc.freeze()  # so that garbage collection skips the loaded modules
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, VERBS))  # aligns the summaries across sections
        for (title, _), section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), line) for name, line in section.items()])


@click.group(
    cls=_Verbs,
    epilog=_EXITS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(perdure.__version__, "-V", "--version", message="perdure %(version)s")
def cli() -> None:
    """A durable execution server: your functions resume where they left off after any crash.

    To get started, run `perdure init` to create a project and `perdure dev FILE` to run it. For
    services in other languages, run `perdure up` and then `perdure deployments register URL`.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """The entry point of the ``perdure`` script. Runs the requested command, then exits."""
    if os.getpid() == 1:
        # The kernel doesn't deliver signals to PID 1 unless it handles them. A node installs its
        # SIGTERM handler only once it has loaded, so treat SIGTERM like Ctrl-C until then.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not sys.stdout:  # the parent process has closed it
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115  # stays open until the process ends
    reconfigure: Callable[..., object] | None = getattr(sys.stdout, "reconfigure", None)
    if reconfigure is not None:
        # Escape characters that the terminal's encoding can't represent.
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
        _print_click_error(error, arguments)
        return error.exit_code
    except AdminApiError as refused:
        _print_refusal(refused)
        return exit_codes.FAILED
    except PerdureError as error:
        print_error(error.message, error.code, advice=_advice(error, arguments[:1]))
        return exit_codes.exit_code(error)
    except ServerMissing as missing:
        print_error(str(missing))
        return exit_codes.FAILED
    except BrokenPipeError:
        # The program that was reading the output, such as `head`, has exited.
        _discard_output()
        return exit_codes.FAILED
    except Exception as error:  # bulkhead: any other failure is printed as a bug
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            _discard_output()
            print_error("can't write the output: no space left on device")
            return exit_codes.FAILED
        if isinstance(error, UnicodeEncodeError) and "surrogates" in error.reason:
            print_error(f"{error.object!r} is not valid UTF-8")
            return exit_codes.USAGE
        import traceback

        traceback.print_exc()
        print_error(
            f"this is a bug in perdure: {error!r}",
            advice="please report it, including the traceback above",
        )
        return exit_codes.BUG
    return outcome if isinstance(outcome, int) else 0


def _discard_output() -> None:
    """Redirects stdout to /dev/null, so that the interpreter's final flush can't fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _print_click_error(error: click.ClickException, arguments: list[str]) -> None:
    from perdure.cli.usage_advice import advise

    if isinstance(error, click.UsageError) and (explained := advise(error, arguments)):
        message, advice = explained
        print_error(message, advice=advice)
    else:
        error.show()


def _print_refusal(refused: AdminApiError) -> None:
    advice = _ADVICE.get(refused.code or "")
    where = f"{refused.request} (status {refused.status})"
    print_error(refused.message, refused.code, where, advice)


def _advice(error: PerdureError, command: list[str]) -> str | None:
    if isinstance(error, NodeUnreachable):
        return (
            "start a node with `perdure dev FILE` or `perdure up`, and check it for errors. "
            "To reach another node, use --admin-url or PERDURE_ADMIN_URL"
        )
    if isinstance(error, UnexpectedAnswer):
        return "pass the URL of the node's admin API (port 9070 by default) with --admin-url"
    is_port_taken = getattr(error.__cause__, "errno", None) == errno.EADDRINUSE
    is_starting = command in (["up"], ["server"])
    if is_starting and (is_port_taken or isinstance(error, DataDirectoryLocked)):
        return _SECOND_NODE
    return None


if __name__ == "__main__":
    main()
