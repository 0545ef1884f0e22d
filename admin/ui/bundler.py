"""Joins the modules of the web UI into few files, so that pages need few requests. Pure.

``app.js`` has the libraries, the frame, and what the overview imports. ``shared.js`` has what
several other pages use. Each page is a file with what only it uses, and so is each part that is
loaded later.

A module becomes a function that runs once. Its exports stay in the table `$` of the first file, and
all other modules take them from there.
"""

import posixpath
import re
from collections import Counter
from functools import cache

FIRST = "app.js"
LIBRARIES = "vendor/libraries.js"
_SHARED = "shared.js"
# Most people open it first.
_OVERVIEW = "pages/overview.js"
_IMPORT = re.compile(r'^import \{ (.+) \} from "(.+)";\n', re.MULTILINE)
_EXPORT = re.compile(
    r"^export (default )?((?:async )?(?:function|const|class) (\w+))", re.MULTILINE
)
_LIBRARY_EXPORT = re.compile(r"^export (const\{([^}]*)\})", re.MULTILINE)
_LATER = re.compile(r'import\("(\.[^"]+)"\)')
# Comments on lines of their own: a seventh of what browsers would load.
_COMMENT = re.compile(r"^ *(?://.*|/\*\*(?:.|\n)*?\*/)\n", re.MULTILINE)


def join_modules(sources: dict[str, str]) -> dict[str, str]:
    """Returns the files that browsers get, from the sources of all modules by path."""
    sources = {path: _COMMENT.sub("", source) for path, source in sources.items()}
    imports = {
        path: [_resolve(name, path) for _, name in _IMPORT.findall(source)]
        for path, source in sources.items()
    }
    later = {_resolve(name, path) for path in sources for name in _LATER.findall(sources[path])}
    files = _files(imports, sorted(later))
    joined = {FIRST: _libraries(sources[LIBRARIES])}
    for path, file in files.items():
        if file not in joined:
            joined[file] = f'import {{ $ }} from "{_relative(FIRST, file)}";\n'
        joined[file] += _function(path, sources[path], files)
    using = {files[path] for path in files if any(files.get(e) == _SHARED for e in imports[path])}
    for file in using - {_SHARED}:
        joined[file] = f'import "{_relative(_SHARED, file)}";\n{joined[file]}'
    return joined


def _files(imports: dict[str, list[str]], later: list[str]) -> dict[str, str]:
    """Returns the file of each module. Modules stand after all that they import.

    ``later``: modules that are loaded when they are first needed.
    """
    needed = {path: _with_imports(imports, path) for path in (FIRST, _OVERVIEW, *later)}
    files = dict.fromkeys([*needed[FIRST][:-1], *needed[_OVERVIEW][:-1], FIRST], FIRST)
    uses = Counter(module for path in later for module in needed[path])
    for path in later:
        for module in needed[path]:
            files.setdefault(module, path if uses[module] == 1 else _SHARED)
    return files


def _with_imports(imports: dict[str, list[str]], path: str) -> list[str]:
    """Returns a module after all that it imports, except the libraries."""
    modules: dict[str, None] = {}
    for imported in imports[path]:
        if imported != LIBRARIES and imported not in modules:
            modules |= dict.fromkeys(_with_imports(imports, imported))
    return [*modules, path]


def _libraries(source: str) -> str:
    """Returns the statements that run the libraries and begin the table of exports."""
    names = ", ".join(names for _, names in _LIBRARY_EXPORT.findall(source))
    body = _LIBRARY_EXPORT.sub(r"\1", source)
    return f'{body}export const $ = {{ "{LIBRARIES}": {{ {names} }} }};\n'


def _function(path: str, source: str, files: dict[str, str]) -> str:
    """Returns the statement that runs a module within its file."""

    def take(match: re.Match[str]) -> str:
        return f'const {{ {match[1].replace(" as ", ": ")} }} = $["{_resolve(match[2], path)}"];\n'

    def load(match: re.Match[str]) -> str:
        module = _resolve(match[1], path)
        return f'import("{_relative(files[module], files[path])}").then(() => $["{module}"])'

    exports = (
        f"default: {name}" if default else name for default, _, name in _EXPORT.findall(source)
    )
    body = _LATER.sub(load, _EXPORT.sub(r"\2", _IMPORT.sub(take, source)))
    return f'$["{path}"] = (() => {{\n{body}return {{ {", ".join(exports)} }};\n}})();\n'


def _relative(path: str, file: str) -> str:
    """Returns how a file imports another one."""
    return _way(path, posixpath.dirname(file))


@cache
def _way(path: str, folder: str) -> str:
    relative = posixpath.relpath(path, folder or ".")
    return relative if relative.startswith(".") else f"./{relative}"


def _resolve(name: str, path: str) -> str:
    """Returns the path of what a module imports by a relative name."""
    return _joined(posixpath.dirname(path), name)


@cache
def _joined(folder: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(folder, name))
