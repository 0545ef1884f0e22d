"""Builds the documentation as a website with a search, in ``build/site/html``: ``make site``.

The site has README.md, and every file of the repository that its pages link to, at the same paths.
docs/README.md gives the order of the pages.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tools.repository import ROOT

_TARGET = ROOT / "build/site"
_CODE = re.compile(r"^```.*?^```|`[^`\n]+`", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s#]+)[^)\s]*\)")
_TABLE = re.compile(r"^## (.+)\n\n\|.*\n\| --- \| --- \|\n((?:\|.*\n)+)", re.MULTILINE)
# Fonts of other sites would tell them who reads the manual. GitHub makes anchors as `slugify` does.
_CONFIG = """
[project]
site_name = "perdure"
docs_dir = "pages"
site_dir = "html"
use_directory_urls = false
nav = {nav}

[project.theme]
font = false
features = ["content.code.copy", "navigation.instant", "navigation.top", "search.highlight"]
palette = [{{ media = "(prefers-color-scheme: light)", scheme = "default" }},
           {{ media = "(prefers-color-scheme: dark)", scheme = "slate" }}]

[project.markdown_extensions]
toc.permalink = true
toc.slugify = {{ object = "pymdownx.slugs.slugify", kwds = {{ case = "lower" }} }}
tables = {{}}
sane_lists = {{}}  # keeps the numbers of steps that are separated by code blocks
pymdownx.highlight = {{}}
pymdownx.superfences = {{}}
"""


def main() -> int:
    """Builds the site, and prints where it is. A link without a target is an error."""
    shutil.rmtree(_TARGET, ignore_errors=True)
    for file in _linked_files(ROOT / "README.md"):
        copy = _TARGET / "pages" / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    config = _TARGET / "zensical.toml"
    config.write_text(_CONFIG.format(nav=_nav()))
    subprocess.run(
        [sys.executable, "-m", "zensical", "build", "--strict", "--config-file", config],
        cwd=_TARGET,
        check=True,
    )
    for page in (_TARGET / "pages").rglob("*.md"):  # language models prefer them
        shutil.copy(page, _TARGET / "html" / page.relative_to(_TARGET / "pages"))
    (_TARGET / "html/llms.txt").write_text(llms_text("docs/"))
    print(f"Open {_TARGET / 'html/index.html'}")
    return 0


def _linked_files(first: Path) -> list[Path]:
    """Returns a page with all files that it and its linked pages lead to."""
    found = [first]
    for page in found:  # grows meanwhile
        if page.suffix != ".md":
            continue
        for link in _LINK.findall(_CODE.sub("", page.read_text())):
            target = (page.parent / link).resolve()
            if "://" not in link and target.is_file() and target not in found:
                found.append(target)
    return found


def llms_text(folder: str) -> str:
    """Returns the index for language models (llmstxt.org). ``folder``: of the pages, from there."""
    lines = (ROOT / "README.md").read_text().split("\n\n")
    text = [f"{lines[0]}\n", *(f"> {line}" for line in lines[1].splitlines())]
    for title, rows in _sections():
        text.append(f"\n## {title}\n")
        for row in rows.splitlines():
            page, about = row.strip("| ").split(" | ", 1)
            text.append(f"- {page}: {about}".replace("](", f"]({folder}"))
    return "\n".join(text) + "\n"


def _sections() -> list[tuple[str, str]]:
    """Returns the title of each section in docs/README.md, with the rows of its table."""
    return _TABLE.findall((ROOT / "docs/README.md").read_text())


def _nav() -> str:
    """Returns the sections of docs/README.md as a list in TOML."""
    sections: list[object] = ["README.md", "docs/README.md"]
    for title, rows in _sections():
        links = dict.fromkeys(_LINK.findall(rows))
        paths = [(ROOT / "docs" / link).resolve().relative_to(ROOT).as_posix() for link in links]
        sections.append({title: [path for path in paths if path.endswith(".md")]})
    return json.dumps(sections).replace('": [', '" = [')


if __name__ == "__main__":
    sys.exit(main())
