"""Opens pages of the web UI in the browser of this machine."""

import os
import sys

from perdure.cli.output import print_message

# One of them is set where a window can be shown. Otherwise a text browser could take the terminal.
_DESKTOP_VARIABLES = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")


def ui_url(admin_url: str) -> str:
    """Returns the address of the web UI on an admin port."""
    return f"{admin_url.rstrip('/')}/ui/"


def open_page(url: str) -> None:
    """Opens a page, or says that it can't be opened here."""
    import webbrowser  # a node has started meanwhile

    has_desktop = sys.platform != "linux" or any(map(os.environ.get, _DESKTOP_VARIABLES))
    if not has_desktop or not webbrowser.open(url):
        print_message(
            f"No browser is available. Open {url} on another machine, for example through ssh -L."
        )
