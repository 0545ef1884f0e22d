"""The commands of the project."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[4])
    os.environ.setdefault(
        "DJANGO_SETTINGS_MODULE", "tests.integrations.frameworks.outbox_project.settings"
    )
    from django.core.management import execute_from_command_line

    execute_from_command_line(sys.argv)
