"""The settings of a Django project. Tests choose its database and server."""

SECRET_KEY = "only for tests"
USE_TZ = True
TIME_ZONE = "UTC"  # another zone would cause warnings for other tests' schedules in this process
INSTALLED_APPS = ["perdure.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {"default": {"BACKEND": "perdure.django.Backend", "QUEUES": ["default", "mail"]}}
