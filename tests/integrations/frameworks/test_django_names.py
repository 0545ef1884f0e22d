"""What happens when Django renames something that perdure relies on."""

import runpy
from importlib import import_module

import django
import pytest
from django.apps import apps
from tests.support.renamed_names import remove_name

from perdure.core.private_names import IncompatibleLibrary
from perdure.sdk.steps.django_names import LOCALS, TESTS, TRANSACTIONS, require_test_names
from perdure.sdk.steps.django_tests import is_django_test

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("path", TRANSACTIONS.names)
def test_app_and_once_steps_report_a_missing_name(path, tmp_path):
    adapter = import_module("perdure.sdk.steps.once.django")
    with pytest.MonkeyPatch.context() as patch:
        remove_name(path, patch, tmp_path)
        with pytest.raises(IncompatibleLibrary, match=f"django {django.__version__}"):
            apps.get_app_config("perdure").ready()
        with pytest.raises(IncompatibleLibrary, match=f"django {django.__version__}"):
            runpy.run_path(adapter.__file__)


@pytest.mark.parametrize("path", LOCALS.names)
def test_app_reports_a_name_that_asgiref_lacks(path, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        remove_name(path, patch, tmp_path)
        with pytest.raises(IncompatibleLibrary, match="asgiref"):
            apps.get_app_config("perdure").ready()


@pytest.mark.parametrize("path", TESTS.names)
def test_isolation_of_tests_reports_a_missing_name(path, tmp_path):
    import_module("django.test.utils")
    require_test_names.cache_clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.argv", ["manage.py", "test"])
        remove_name(path, patch, tmp_path)
        with pytest.raises(IncompatibleLibrary, match=f"django {django.__version__}"):
            is_django_test()
