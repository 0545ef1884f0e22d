"""The names by which the server recognizes Django's tasks."""

DJANGO_SERVICE = "DjangoTask"
"""The name of the service that runs Django's tasks, or its prefix before a dot."""

TASK_REPORT = "task_finished"
"""The name of the step that sends Django's signal for a task that was interrupted."""
