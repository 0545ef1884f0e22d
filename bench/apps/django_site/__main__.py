"""``python -m bench.apps.django_site FIRST END``: enqueues a task for each number."""

import sys

import django

if __name__ == "__main__":
    django.setup()
    from bench.apps.django_site.tasks import as_task

    for number in range(int(sys.argv[1]), int(sys.argv[2])):
        as_task.enqueue(number)
