"""Settings for both the worker and the producer."""

import os

SECRET_KEY = "only for benchmarks"
USE_TZ = True
INSTALLED_APPS = ["perdure.django", "bench.apps.django_site"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
_OPTIONS = {"url": os.environ["BENCH_URL"]}
TASKS = {"default": {"BACKEND": "perdure.django.Backend", "OPTIONS": _OPTIONS}}
