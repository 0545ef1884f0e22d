"""A Django project with an outbox. ``manage.py`` and tests run it in processes of their own."""
