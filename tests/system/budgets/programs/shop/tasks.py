"""A Django task that does nothing, so that only perdure's overhead is counted."""

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


@task
def echo(number: int) -> int:
    return number
