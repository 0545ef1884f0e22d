"""The entry point of the ``perdure`` command and of ``python -m perdure``.

``perdure run`` and ``perdure reload`` work with the base installation. Every other command requires
the server's dependencies.
"""

import gc
import sys

import perdure
from perdure.core.extras import ServerMissing, needing_server


def main() -> None:
    """Runs a command and exits with its exit code."""
    arguments = sys.argv[1:]
    if arguments[:1] == ["run"]:
        from perdure.sdk.serving.command_line import run

        sys.exit(run(arguments[1:]))
    if arguments in (["-V"], ["--version"]):
        sys.exit(print(f"perdure {perdure.__version__}"))
    has_command = arguments and not arguments[0].startswith("-")
    try:
        with needing_server(
            f"perdure {arguments[0]}" if has_command else "every command but `perdure run`"
        ):
            from perdure.cli.main import main as run_server_command

            gc.freeze()  # so that garbage collection skips the loaded modules
    except ServerMissing as missing:
        if arguments[:1] == ["reload"]:
            from perdure.sdk.serving.reloading import main as reload

            sys.exit(reload(arguments[1:]))
        sys.exit(f"error: {missing}")
    run_server_command()


if __name__ == "__main__":
    main()
