"""The web UI's static file server, which serves compressed files from memory.

All URLs are relative, so the UI works under any path prefix that a proxy adds. Asset URLs contain a
digest of all files. Browsers can therefore cache them forever, and a page never mixes modules from
two releases, even behind a load balancer during a rolling upgrade.
"""

import gzip
import hashlib
import os
import posixpath
import re
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from perdure.admin.ui.bundler import FIRST, join_modules
from perdure.core import own_files
from perdure.web.codec_interface import Headers

ROOT = "/ui/"
_STATIC = "admin/ui/static"
_FILES = f"{ROOT}static/"
# A link to docs/. The wheel includes the pages as well.
_MANUAL = "admin/ui/manual"
_MANUAL_PAGES = f"{ROOT}manual/all.json"
_MANUAL_PAGE = re.compile(rf"{ROOT}manual/(llms\.txt|(?:[\w-]+/)*[\w-]+\.md)")
_DIGEST_CHARS = 12
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; "
    "connect-src 'self'{decoder}; base-uri 'self'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'"
)
_SAFETY: Headers = [
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
_TYPES = {
    ".css": b"text/css; charset=utf-8",
    ".html": b"text/html; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# A classic script rather than a module, so it isn't bundled.
_THEME = "theme.js"
# These match a row of the route table in `app.js`, a bundled dynamic import, and a static import.
_PAGE = re.compile(r'^  "?([\w/]*)"?: \[(.*)\],$', re.MULTILINE)
_LATER = re.compile(r'import\("\./([^"]+)"\)\.then\(\(\) => \$\["([^"]+)"\]\)')
_IMPORTED = re.compile(r'(?:from\s*|import\s*)"(\.[^"]+)"')
_FRAME = "parts/frame.js"
# Matches the admin API requests that a module makes when it first renders.
_DATA = re.compile(r'useData\("([^"]+)"')
_PAGE_HEADERS: Headers = [(b"content-type", _TYPES[".html"]), (b"cache-control", b"no-cache")]


class StaticResponse(msgspec.Struct, frozen=True):
    """An HTTP response. The content length and date headers are added later."""

    status: int
    headers: Headers
    body: bytes = b""


class _Files(msgspec.Struct, frozen=True):
    """The bundled UI, cached in memory."""

    # File contents, keyed by path relative to ``static/``.
    contents: dict[str, bytes]
    digest: str
    # The latest modification time of the sources, used to detect edits.
    changed_at: int
    # Maps a route prefix to ``(bundle, module)`` pairs, indexed by the number of path segments that
    # follow the prefix.
    pages: dict[str, list[tuple[str, str]]]
    # The admin API paths to preload for the frame and for each page module.
    data: dict[str, list[str]]


class Site:
    """Serves the web UI's pages and assets.

    Args:
        path: The path prefix that a proxy adds, if known.
        decoder_url: The payload decoder's URL. The content security policy allows its origin.
    """

    def __init__(self, path: str = "", decoder_url: str | None = None) -> None:
        decoder = urlsplit(decoder_url or "")
        origin = f"{decoder.scheme}://{decoder.netloc}" if decoder_url else ""
        policy = _POLICY.format(decoder=f" {origin}" if origin else "")
        self._page_headers = [*_PAGE_HEADERS, (b"content-security-policy", policy.encode())]
        self._start = f"{path}{ROOT}" if path else ROOT[1:]
        self._files: _Files | None = None
        self._compressed: dict[str, bytes] = {}

    def answer(self, path: str, headers: Headers) -> StaticResponse | None:
        """Returns the response to a GET request, or None if the path isn't part of the UI."""
        if path == "/":
            accepted = next((value for name, value in headers if name == b"accept"), b"")
            return _redirect(self._start) if b"text/html" in accepted else None
        if path == ROOT[:-1]:
            return _redirect(self._start)
        if path.startswith(_FILES):
            return self._file(path.removeprefix(_FILES), headers)
        if path == _MANUAL_PAGES:
            return _manual_pages(headers)
        if (page := _MANUAL_PAGE.fullmatch(path)) is not None:
            return _manual_page(page[1], headers)
        return self._page(path.removeprefix(ROOT), headers) if path.startswith(ROOT) else None

    def _page(self, location: str, headers: Headers) -> StaticResponse:
        """Returns the app's HTML page, first rebuilding the bundles if the sources changed.

        The page has preload links for the route's bundles and data, so that they load in parallel.
        """
        changed_at = 0 if own_files.is_held() else _changed_at(own_files.ROOT / _STATIC)
        if self._files is None or self._files.changed_at != changed_at:
            self._files = _read_files(changed_at)
            self._compressed.clear()
        page = self._files.contents["index.html"].decode()
        shown = _shown_module(self._files.pages, location.split("/"))
        links = [
            f'<link rel="modulepreload" href="static/{{digest}}/{path}" />'
            for path in _with_imports(self._files.contents, [FIRST, *(file for file, _ in shown)])
        ]
        links += [
            f'<link rel="preload" as="fetch" crossorigin="anonymous" href="../{target}" />'
            for module in [_FRAME, *(module for _, module in shown)]
            for target in self._files.data[module]
        ]
        page = page.replace("{preload}", "\n    ".join(links))
        base = "../" * location.count("/") or "./"
        page = page.replace("{base}", base).replace("{digest}", self._files.digest)
        return _compressible(page.encode(), self._page_headers, headers)

    def _file(self, name: str, headers: Headers) -> StaticResponse:
        if self._files is None:
            self._page("", [])
        assert self._files is not None
        digest, _, path = name.partition("/")
        content = self._files.contents.get(path)
        if digest != self._files.digest:
            return _text(409, b"this node serves another release of the UI: reload the page")
        if content is None:
            return _text(404, b"the UI has no such file")
        kind = _TYPES[Path(path).suffix]
        kept = (b"cache-control", b"public, max-age=31536000, immutable")
        if not _accepts_gzip(headers):
            return StaticResponse(200, [(b"content-type", kind), kept, *_SAFETY], content)
        if path not in self._compressed:
            self._compressed[path] = gzip.compress(content, mtime=0)
        return _encoded(self._compressed[path], [(b"content-type", kind), kept])


def _read_files(changed_at: int) -> _Files:
    contents = {
        path: own_files.read_file(f"{_STATIC}/{path}")
        for path in own_files.list_files(_STATIC)
        if Path(path).suffix in _TYPES
    }
    sources = {
        path: content.decode()
        for path, content in contents.items()
        if path.endswith(".js") and path != _THEME
    }
    for path in sources:
        del contents[path]
    contents |= {path: module.encode() for path, module in join_modules(sources).items()}
    digest = hashlib.sha256()
    for path, content in sorted(contents.items()):
        digest.update(f"{path} {len(content)}\n".encode() + content)
    table = _PAGE.findall(contents[FIRST].decode())
    pages = {name: _LATER.findall(modules) for name, modules in table}
    shown = {_FRAME, *(module for options in pages.values() for _, module in options)}
    data = {module: _DATA.findall(sources[module]) for module in shown}
    return _Files(contents, digest.hexdigest()[:_DIGEST_CHARS], changed_at, pages, data)


def _changed_at(folder: str | Path) -> int:
    """Returns the latest modification time in a directory tree, in nanoseconds."""
    with os.scandir(folder) as entries:
        return max(
            max(entry.stat().st_mtime_ns, _changed_at(entry.path) if entry.is_dir() else 0)
            for entry in entries
        )


def _with_imports(contents: dict[str, bytes], files: list[str]) -> list[str]:
    """Returns the given bundles and their transitive imports."""
    paths = list(dict.fromkeys(files))
    for path in paths:  # The list grows as we iterate.
        for imported in _IMPORTED.findall(contents[path].decode()):
            resolved = posixpath.normpath(posixpath.join(posixpath.dirname(path), imported))
            if resolved not in paths:
                paths.append(resolved)
    return paths


def _shown_module(
    pages: dict[str, list[tuple[str, str]]], parts: list[str]
) -> list[tuple[str, str]]:
    """Finds the JavaScript module that renders the page at the URL path ``parts``.

    Returns a list with one ``(bundle, module)`` pair, or an empty list if there is no such page.
    """
    for count in (2, 1):
        options = pages.get("/".join(parts[:count]), [])
        if 0 <= len(parts) - count < len(options):
            return [options[len(parts) - count]]
    return []


def _manual_pages(headers: Headers) -> StaticResponse:
    """Returns the entire manual as a JSON map of page names to Markdown, for searching."""
    pages = {
        path.removesuffix(".md"): own_files.read_file(f"{_MANUAL}/{path}").decode()
        for path in own_files.list_files(_MANUAL)
        if path.endswith(".md")
    }
    own = [(b"content-type", b"application/json"), (b"cache-control", b"no-cache")]
    return _compressible(msgspec.json.encode(pages), own, headers)


def _manual_page(path: str, headers: Headers) -> StaticResponse:
    """Returns one page of the manual as Markdown."""
    try:
        text = own_files.read_file(f"{_MANUAL}/{path}")
    except OSError:
        return _text(404, b"the manual has no such page")
    kind = (b"content-type", b"text/markdown; charset=utf-8")
    return _compressible(text, [kind, (b"cache-control", b"no-cache")], headers)


def _compressible(body: bytes, own: Headers, request_headers: Headers) -> StaticResponse:
    if _accepts_gzip(request_headers):
        return _encoded(gzip.compress(body, mtime=0), own)
    return StaticResponse(200, [*own, *_SAFETY], body)


def _encoded(body: bytes, own: Headers) -> StaticResponse:
    encoding = [(b"content-encoding", b"gzip"), (b"vary", b"accept-encoding")]
    return StaticResponse(200, [*own, *encoding, *_SAFETY], body)


def _accepts_gzip(headers: Headers) -> bool:
    return any(name == b"accept-encoding" and b"gzip" in value for name, value in headers)


def _redirect(location: str) -> StaticResponse:
    return StaticResponse(302, [(b"location", location.encode()), (b"cache-control", b"no-store")])


def _text(status: int, message: bytes) -> StaticResponse:
    return StaticResponse(status, [(b"content-type", b"text/plain"), *_SAFETY], message + b"\n")
