"""Opens the web UI in a local browser."""

import os
import sys

from perdure.cli.output import print_message

# If none of these is set on Linux, `webbrowser` could take over the terminal with a text browser.
_DESKTOP_VARIABLES = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")


def ui_url(admin_url: str) -> str:
    """Returns the web UI's URL for the given admin API URL."""
    return f"{admin_url.rstrip('/')}/ui/"


def open_page(url: str) -> None:
    """Opens a URL in the browser, or prints it if no browser is available."""
    import webbrowser  # imported lazily, so that it doesn't delay a node's startup

    has_desktop = sys.platform != "linux" or any(map(os.environ.get, _DESKTOP_VARIABLES))
    if not has_desktop or not webbrowser.open(url):
        print_message(
            f"No browser is available. Open {url} on another machine, for example through ssh -L."
        )
