"""Brings the libraries of the web UI into the repository: ``make ui-vendor``.

They are ready ES modules. They become one file, so that the first page needs fewer requests: each
module is a function that returns what it exports.
"""

import hashlib
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tools.repository import ROOT

FOLDER = ROOT / "admin/ui/static/vendor"
JOINED = "libraries.js"
CHECKSUM = "c697d53a0ccdb49613a6ef0084e8e297abf13d361cbcf5333a23f5ff337cc8c5"

# Package, version, file in the package, and the name by which the others import it.
VENDORED = (
    ("preact", "11.3.0", "dist/preact.mjs", "preact"),
    ("preact", "11.3.0", "hooks/dist/hooks.mjs", "preact/hooks"),
    ("@preact/signals-core", "1.14.5", "dist/signals-core.mjs", "@preact/signals-core"),
    ("@preact/signals", "2.11.4", "dist/signals.mjs", "@preact/signals"),
    ("htm", "3.1.1", "dist/htm.module.js", "htm"),
)
# Part of `@preact/signals`, which exports it again.
_INNER = "@preact/signals-core"
_SOURCE_MAP = re.compile(r"\n?//# sourceMappingURL=.*")
_IMPORT = re.compile(r'import\s*\{([^}]*)\}\s*from\s*"([^"]+)";?')
_EXPORT = re.compile(r'export\s*\{([^}]*)\}(?:\s*from\s*"([^"]+)")?;?')


def checksum(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _names(listed: str) -> Iterator[tuple[str, str]]:
    """Yields the names of an import or export before and after ``as``."""
    for each in listed.split(","):
        before, _, after = each.strip().partition(" as ")
        yield before, after or before


def _variable(module: str) -> str:
    return "$" + re.sub(r"\W+", "_", module).strip("_")


def join(sources: dict[str, str]) -> str:
    """Returns one module with the exports of several, which import each other by name."""
    parts = []
    for module, source in sources.items():
        exported: dict[str, str] = {}

        def take(found: re.Match[str], exported: dict[str, str] = exported) -> str:
            origin = f"{_variable(found[2])}." if found[2] else ""
            exported.update({after: origin + before for before, after in _names(found[1])})
            return ""

        def bind(found: re.Match[str]) -> str:
            names = ",".join(f"{before}:{after}" for before, after in _names(found[1]))
            return f"const{{{names}}}={_variable(found[2])};"

        body = _SOURCE_MAP.sub("", source).strip()
        if "export default " in body:
            body = body.replace("export default ", f"const {module}=")
            exported[module] = module
        body = _EXPORT.sub(take, _IMPORT.sub(bind, body)).rstrip(";")
        returned = ",".join(f"{name}:{value}" for name, value in exported.items())
        parts.append(f"const {_variable(module)}=(()=>{{{body};return{{{returned}}}}})();")
        if module != _INNER:
            parts.append(f"export const{{{','.join(exported)}}}={_variable(module)};")
    return "\n".join(parts) + "\n"


def main() -> int:
    """Downloads the pinned packages with npm; fails if the result is not the expected one."""
    sources = {}
    with tempfile.TemporaryDirectory() as folder:
        for package, version, inside, name in VENDORED:
            packed = subprocess.run(
                ["npm", "pack", "--silent", f"{package}@{version}"],
                cwd=folder,
                check=True,
                capture_output=True,
                text=True,
            ).stdout.split()[-1]
            with tarfile.open(Path(folder, packed)) as archive:
                member = archive.extractfile(f"package/{inside}")
                assert member is not None, f"{package} has no {inside}"
                sources[name] = member.read().decode()
    path = FOLDER / JOINED
    path.write_text(join(sources))
    found = checksum(path)
    print(f"{JOINED} is as expected" if found == CHECKSUM else f"{JOINED} has checksum {found}")
    return 0 if found == CHECKSUM else 1


if __name__ == "__main__":
    sys.exit(main())
