"""A virtual environment in which only perdure's declared dependencies can be imported.

Libraries import optional packages if they find them, and ``.pth`` files import modules before any
program starts. Both would make the counts depend on what else is installed. This environment
borrows its libraries from the current one, so creating it installs nothing.
"""

import sysconfig
import tomllib
import venv
from importlib.metadata import Distribution, distribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tools.repository import ROOT

_REQUIREMENTS = ("perdure[django]",)


def create_environment(folder: Path) -> Path:
    """Creates the environment, with the probe installed, and returns its interpreter."""
    venv.create(folder, symlinks=True)
    libraries = _find_libraries().values()
    folders = sorted({str(library.locate_file("")) for library in libraries})
    packages = sorted({name for library in libraries for name in _top_level_names(library)})
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    (site_packages / "probe.pth").write_text(
        f"{ROOT / 'src'}\n{ROOT}\n"
        f"import tests.system.budgets.probe as probe; probe.install({folders!a}, {packages!a})\n"
    )
    return folder / "bin" / "python"


def _find_libraries() -> dict[str, Distribution]:
    """Resolves the requirements transitively, among the installed distributions."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    libraries: dict[str, Distribution] = {}
    pending, seen = list(_REQUIREMENTS), set[str]()
    while pending:
        if (line := pending.pop()) in seen:
            continue
        seen.add(line)
        requirement = Requirement(line)
        name = canonicalize_name(requirement.name)
        if name == "perdure":
            pending += project["dependencies"]
            for extra in requirement.extras:
                pending += project["optional-dependencies"][extra]
        else:
            libraries[name] = distribution(name)
            dependencies = libraries[name].requires or ()
            pending += [line for line in dependencies if _applies(line, requirement.extras)]
    return libraries


def _applies(line: str, extras: set[str]) -> bool:
    marker = Requirement(line).marker
    return marker is None or any(marker.evaluate({"extra": extra}) for extra in ("", *extras))


def _top_level_names(library: Distribution) -> set[str]:
    record = library.read_text("RECORD") or ""
    return {line.partition("/")[0].partition(".")[0] for line in record.splitlines()}
