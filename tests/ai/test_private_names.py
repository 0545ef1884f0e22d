"""What happens when a framework renames something that an adapter or a detector uses."""

import asyncio
import re
import runpy
from importlib import import_module, metadata

import pytest
from google.adk.plugins import PluginManager
from tests.support.renamed_names import remove_name

from perdure.ai import requirements
from perdure.ai.mcp_labels import watching_sessions
from perdure.core.private_names import IncompatibleLibrary

pytestmark = pytest.mark.slow

ADAPTERS = [each for each in vars(requirements).values() if type(each) is requirements.Adapter]
NAMES = [
    pytest.param(adapter, library, path, id=path)
    for adapter in ADAPTERS
    for library in adapter.libraries
    for path in library.names
]


def import_again(module):
    return runpy.run_path(import_module(module).__file__)


@pytest.mark.parametrize(("adapter", "library", "path"), NAMES)
def test_adapter_reports_a_missing_name(adapter, library, path, monkeypatch, tmp_path):
    import_module(adapter.module)
    remove_name(path, monkeypatch, tmp_path)
    with pytest.raises(IncompatibleLibrary) as caught:
        import_again(adapter.module)
    assert f"{library.name} {metadata.version(library.name)}" in str(caught.value)
    assert re.split("[:#]", path)[1] in str(caught.value)
    assert f"pip install 'perdure[{adapter.extra}]' {library.name}==" in str(caught.value)


def test_adapter_names_the_version_if_a_public_name_is_missing(monkeypatch):
    import_module("perdure.ai.langgraph")
    monkeypatch.delattr("langgraph.errors.GraphRecursionError")
    version = metadata.version("langgraph")
    with pytest.raises(ImportError, match=f"langgraph {version}: .*GraphRecursionError"):
        import_again("perdure.ai.langgraph")


def test_session_detector_is_skipped_without_its_hook(monkeypatch):
    monkeypatch.setattr("fastmcp.client.client.Client", type("Client", (), {}))
    with watching_sessions({}, "a tool") as labels:
        assert labels == {}


def test_request_is_sent_although_the_session_detector_fails(monkeypatch):
    class Client:
        async def _await_with_session_monitoring(self):
            return "sent"

    monkeypatch.setattr("fastmcp.client.client.Client", Client)
    with watching_sessions({}, "a tool"):
        assert asyncio.run(Client()._await_with_session_monitoring()) == "sent"


def test_toolset_detector_is_skipped_without_its_hook(monkeypatch):
    import_module("perdure.ai.google_adk")
    methods = {k: v for k, v in vars(PluginManager).items() if "_tool_" in k}
    monkeypatch.setattr("google.adk.plugins.PluginManager", type("PluginManager", (), methods))
    import_again("perdure.ai.google_tools")
