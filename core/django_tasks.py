"""The names by which the server recognizes Django's tasks."""

DJANGO_SERVICE = "DjangoTask"
"""The name of the service that runs Django's tasks, or its prefix before a dot."""

OUTBOX_SERVICES = frozenset({"DjangoOutbox", "DjangoMessage"})
"""The services that forward tasks and messages from Django's outbox."""

TASK_REPORT = "task_finished"
"""The name of the step that sends Django's signal for a task that was interrupted."""


def task_name(service: str, key: str | None) -> str | None:
    """Returns the name of the Django task that an invocation of ``service`` runs, if any."""
    return key or None if service.partition(".")[0] == DJANGO_SERVICE else None
