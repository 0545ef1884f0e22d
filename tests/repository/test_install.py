"""Commands that install perdure are the same on all pages, and docs/install.md has all extras."""

import re
import tomllib

import pytest
from tools.repository import ROOT

# Where pip finds perdure on a new machine. Once the package index has it, this is "perdure": then
# run `make generate`, which changes the pages.
SOURCE = "."
_COMMAND = re.compile(r"^( *(?:\S+=1 )?pip install ')(?:\.|perdure)(?=\[[^]]+\]')", re.MULTILINE)
_FIRST_PAGES = {"README.md", "docs/install.md", "docs/quickstart.md"}


def test_commands_that_install_have_the_same_source(request: pytest.FixtureRequest) -> None:
    found = set()
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.*")):
        if page.suffix not in {".md", ".py"}:
            continue
        text = page.read_text()
        wanted, count = _COMMAND.subn(rf"\g<1>{SOURCE}", text)
        if count:
            found.add(page.relative_to(ROOT).as_posix())
        if text != wanted and request.config.getoption("--rewrite"):
            page.write_text(wanted)
        else:
            assert text == wanted, f"{page.name} installs from another source: run `make generate`"
    assert found >= _FIRST_PAGES


def test_page_lists_all_extras() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    rows = re.findall(r"^\| (`.+?) \|", (ROOT / "docs/install.md").read_text(), re.MULTILINE)
    listed = {name for row in rows for name in re.findall(r"`([\w-]+)`", row)}
    assert listed == set(project["optional-dependencies"])
