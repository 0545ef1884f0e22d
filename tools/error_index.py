"""Prints the index of error codes, docs/errors/README.md."""

from perdure.core.errors import catalogue

_INTRODUCTION = """\
# Error codes

<!-- This page is generated. To update it, run `make generate`. -->

Errors from perdure include a stable code, which appears in HTTP responses, log events and command
output. Codes that start with META or RT follow the numbering used by Restate's server.

If an error is marked as retryable, the same request may succeed later. The column doesn't apply to
RT codes, which describe failed attempts that the server [retries for you](../python/retries.md), or
to PY codes, which pause an invocation until you fix its Python code.

| Code | Meaning | HTTP status | Retryable |
| --- | --- | --- | --- |
"""


def text() -> str:
    """Returns the page as Markdown."""
    return _INTRODUCTION + "".join(
        f"| [{code}]({code}.md) | {kind.title} | {kind.http_status} "
        f"| {'yes' if kind.retriable else 'no'} |\n"
        for code, kind in sorted(catalogue().items())
    )


if __name__ == "__main__":
    print(text(), end="")
