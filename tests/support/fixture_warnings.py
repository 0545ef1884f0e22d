"""A pytest plugin that checks the warnings of the ``durable`` fixture against ``warns`` markers.

For users, these warnings never fail a test. Here, a test must declare each one that it causes:

    @pytest.mark.warns("was interrupted")
    @pytest.mark.warns("compensation .* failed", is_broken=True)  # only with this parameter
"""

import re

import pytest

from perdure.embed.testing import plugin


def pytest_configure(config: pytest.Config) -> None:
    patches = pytest.MonkeyPatch()
    patches.setattr(plugin, "_add_to_summary", _check)
    config.add_cleanup(patches.undo)


def _check(item: pytest.Item, texts: list[str]) -> None:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    patterns = [
        pattern
        for mark in item.iter_markers("warns")
        if all(parameters[name] == value for name, value in mark.kwargs.items())
        for pattern in mark.args
    ]
    problems = [
        f"Unexpected warning: {text}"
        for text in texts
        if not any(re.search(pattern, text) for pattern in patterns)
    ]
    problems += [
        f"No warning matches {pattern!r}"
        for pattern in patterns
        if not any(re.search(pattern, text) for text in texts)
    ]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
