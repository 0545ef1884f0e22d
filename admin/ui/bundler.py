"""A minimal JavaScript bundler, which reduces the number of requests without a build step.

``app.js`` contains the libraries, the page frame and the overview's dependencies. ``shared.js``
contains the modules that several other pages use. Each page or lazily loaded component gets a
separate bundle, along with the modules that only it uses.

Each module is wrapped in an immediately invoked function. Its exports are stored in the ``$`` table
in ``app.js``, where other modules look them up.
"""

import posixpath
import re
from collections import Counter
from functools import cache

FIRST = "app.js"
LIBRARIES = "vendor/libraries.js"
_SHARED = "shared.js"
# The usual landing page, whose dependencies therefore go in the first bundle.
_OVERVIEW = "pages/overview.js"
_IMPORT = re.compile(r'^import \{ (.+) \} from "(.+)";\n', re.MULTILINE)
_EXPORT = re.compile(
    r"^export (default )?((?:async )?(?:function|const|class) (\w+))", re.MULTILINE
)
_LIBRARY_EXPORT = re.compile(r"^export (const\{([^}]*)\})", re.MULTILINE)
_LATER = re.compile(r'import\("(\.[^"]+)"\)')
# Full-line comments and inline types are stripped, since they would be a seventh of the download.
_COMMENT = re.compile(r"^ *(?://.*|/\*\*(?:.|\n)*?\*/)\n|/\*\* @type [^*\n]*\*/ ", re.MULTILINE)


def join_modules(sources: dict[str, str]) -> dict[str, str]:
    """Combines the UI's JavaScript modules into bundles.

    ``sources`` maps each module's path to its source code. The result maps each bundle's path to
    its code.
    """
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
    """Decides which bundle each module goes in, and returns a map from module to bundle path.

    The map is in dependency order. ``imports`` gives each module's static imports, and ``later``
    lists the modules that are loaded on demand with ``import()``.
    """
    needed = {path: _with_imports(imports, path) for path in (FIRST, _OVERVIEW, *later)}
    files = dict.fromkeys([*needed[FIRST][:-1], *needed[_OVERVIEW][:-1], FIRST], FIRST)
    uses = Counter(module for path in later for module in needed[path])
    for path in later:
        for module in needed[path]:
            files.setdefault(module, path if uses[module] == 1 else _SHARED)
    return files


def _with_imports(imports: dict[str, list[str]], path: str) -> list[str]:
    """Returns a module's transitive imports, excluding libraries, followed by the module itself."""
    modules: dict[str, None] = {}
    for imported in imports[path]:
        if imported != LIBRARIES and imported not in modules:
            modules |= dict.fromkeys(_with_imports(imports, imported))
    return [*modules, path]


def _libraries(source: str) -> str:
    """Turns the vendored libraries' source into the opening section of ``app.js``.

    Their ``export`` keywords are removed, and the exported names become the first entry in the
    ``$`` export table.
    """
    names = ", ".join(names for _, names in _LIBRARY_EXPORT.findall(source))
    body = _LIBRARY_EXPORT.sub(r"\1", source)
    return f'{body}export const $ = {{ "{LIBRARIES}": {{ {names} }} }};\n'


def _function(path: str, source: str, files: dict[str, str]) -> str:
    """Wraps a module in a function, rewriting its imports and exports to use the export table."""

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
    """Returns the import specifier for ``path``, relative to the module at ``file``."""
    return _way(path, posixpath.dirname(file))


@cache
def _way(path: str, folder: str) -> str:
    # Relative arguments would need the working directory, which a deploy may have deleted.
    relative = posixpath.relpath(f"/{path}", f"/{folder}")
    return relative if relative.startswith(".") else f"./{relative}"


def _resolve(name: str, path: str) -> str:
    """Resolves the import specifier ``name`` relative to the module at ``path``."""
    return _joined(posixpath.dirname(path), name)


@cache
def _joined(folder: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(folder, name))
