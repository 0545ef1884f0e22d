"""How ``manage.py perdure`` reads its options, up to the point where it becomes the server."""

import os
import sys
from unittest.mock import patch

import pytest
from django.conf import settings
from django.test import override_settings
from tools.repository import ROOT

from perdure.cli.development.debugging.saved_test import _django_parts
from perdure.django.management.commands.perdure import Command


@pytest.fixture
def run(monkeypatch):
    def run(*options: str) -> tuple[list[str], dict[str, str]]:
        Command().run_from_argv(["manage.py", "perdure", *options])
        return started.pop()

    started = []
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(os, "execve", lambda _, *rest: started.append(rest))
    return run


def test_server_options_are_not_abbreviations_of_django_options(run):
    arguments, environment = run("--set", "a=1", "--set=b=2")
    assert arguments[-3:] == ["--set", "a=1", "--set=b=2"]
    assert environment["DJANGO_SETTINGS_MODULE"] == settings.SETTINGS_MODULE


def test_pythonpath_adds_to_the_project(run, tmp_path, tmp_path_factory):
    project = str(tmp_path_factory.mktemp("project"))
    sys.path.insert(0, project)  # as Python does for manage.py
    _, environment = run("--pythonpath", str(tmp_path))
    assert environment["PYTHONPATH"].split(os.pathsep)[:2] == [str(tmp_path), project]


@pytest.mark.parametrize("folder", ["current", "release"])
def test_workers_find_the_project_where_manage_py_was_started(run, tmp_path, monkeypatch, folder):
    release, project = tmp_path / "release", tmp_path / folder
    (release / "apps").mkdir(parents=True)
    (tmp_path / "current").symlink_to(release)
    monkeypatch.setattr(sys, "argv", [str(project / "manage.py")])
    sys.path[:0] = [str(release / "apps"), str(release)]  # Python resolves the link
    _, environment = run()
    assert environment["PYTHONPATH"].split(os.pathsep)[:2] == [str(project / "apps"), str(project)]


def test_system_checks_report_a_missing_certificate(run, tmp_path):
    backend = {**settings.TASKS["default"], "OPTIONS": {"certificate_file": tmp_path / "own.pem"}}
    with (
        override_settings(TASKS={"default": backend}),
        pytest.raises(SystemExit, match=r"own\.pem"),
    ):
        run()


def test_system_checks_run_unless_skipped(run):
    backend = {**settings.TASKS["default"], "OPTIONS": {"tires": 3}}
    with override_settings(TASKS={"default": backend}):
        with pytest.raises(SystemExit, match=r"perdure\.E002"):
            run()
        assert "--skip-checks" not in run("--skip-checks")[0]
        assert "--help" in run("--help")[0]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("check --json", "check --json -- perdure.django.handlers"),
        ("debug inv_1 --save-test", "debug inv_1 --save-test -- perdure.django.handlers"),
        ("invocations list", "invocations list"),
        ("dev --port 1", "dev perdure.django.handlers --port 1"),
    ],
)
def test_commands_receive_the_program(run, given, expected):
    assert run(*given.split())[0][3:] == expected.split()


@pytest.mark.parametrize("is_overridden", [False, True])
def test_token_is_only_sent_to_the_projects_server(run, is_overridden):
    options = {"admin_url": "http://durable.test", "token": "secret"}
    with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}}):
        _, environment = run("reload", *["--admin-url=http://other.test"] * is_overridden)
    passed = [environment.get(name) for name in ("PERDURE_ADMIN_URL", "PERDURE_AUTH_TOKEN")]
    assert passed == ([None, None] if is_overridden else [*options.values()])


def test_saved_test_sets_up_the_project(tmp_path):
    parts = _django_parts("perdure.django.handlers", tmp_path, runs_step=False)
    names = {"HERE": tmp_path}
    with patch.object(sys, "path", [*sys.path]):
        exec("".join(parts.values()), names)
        assert sys.path[-1] == str(ROOT)
    assert repr(settings.SETTINGS_MODULE) in parts["setup"]
