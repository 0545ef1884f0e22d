"""Generates docs/configuration.md from the definitions of the settings.

Run ``make generate`` to update the page. A test checks that it is up to date.
"""

from inspect import cleandoc

from perdure.core import durations
from perdure.node.config import values
from perdure.node.config.model import TABLES, Setting, settings
from perdure.node.config.modes import ALL_NODES, MODE_PHRASES, Applies, describe_conditions
from perdure.node.config.restate_keys import CONSEQUENCES, TRANSLATIONS

_HEAD = f"""# Configuration

<!-- This page is generated. To update it, run `make generate`. -->

Every setting has a default, so you can start a node without any configuration. Settings are read
from the following sources, with later sources overriding earlier ones:

1. The defaults listed on this page.
2. A TOML file, specified with `--config-file` or `PERDURE_CONFIG`.
3. Environment variables.
4. Command-line flags of `perdure server`, `perdure up` and `perdure dev`.

A configuration file looks like this:

```toml
# perdure.toml
base-dir = "/var/lib/perdure"
bind-ip = "*"

[ingress]
advertised-address = "https://calls.example.com"

[invoker]
inactivity-timeout = "5m"
additional-request-headers = {{ x-tenant = "blue" }}

[retry]
attempts-max = "unlimited"
```

Keys can be written with either `-` or `_`. Changes to the file take effect when you restart the
node. Run `perdure config` to see the effective value of every setting and where it came from.

## Environment variables

To get the variable for a setting, write its key in upper case, add the prefix `PERDURE_`, and
replace `.` with `__` and `-` with `_`. For example: `PERDURE_BASE_DIR=/var/lib/perdure`,
`PERDURE_INGRESS__ADVERTISED_ADDRESS=https://calls.example.com` or
`PERDURE_INVOKER__ADDITIONAL_REQUEST_HEADERS='x-tenant=blue'`.
Values enclosed in quotes, brackets or braces are parsed as TOML.

## Invalid and ignored settings

If a key is unknown or a value is invalid, the node refuses to start, and reports the key, the file
and line, and the allowed values.

If a setting has no effect, such as `cluster.replication` on a single node, the node logs a warning
at startup. Each entry below lists the cases in which this happens. If ignoring the setting would
lose data or leave a port unprotected, the node refuses to start instead. `perdure run` and
`Embedded` don't use these settings, and warn about any that they find in the environment.

## Value formats

- **duration**: {durations.SYNTAX}. A number without a unit is rejected.
- **size**: {values.SIZE_SYNTAX}. kB and MB are powers of ten, KiB and MiB powers of two.
- **address**: {values.ADDRESS_SYNTAX}. Use port 0 to pick any free port.
- **boolean**: `true` or `false`.

Header values can contain credentials, so they are always displayed as `***`.

Files must be encoded in UTF-8, or in UTF-16 with a byte order mark. This also applies to keys,
certificates and any other file that a setting refers to.
"""

_FOREIGN_HEAD = """
## Configuration of a Restate server

perdure also accepts the configuration of a Restate server, both in the file and as `RESTATE_…`
variables. If one source sets both Restate's key and perdure's, perdure's key takes precedence. The
following keys have different names in perdure. Others, such as `base-dir` and `bind-ip`, are the
same in both.

| Restate | perdure |
| --- | --- |
"""

_IGNORED_HEAD = """
All other Restate settings are ignored, and the node logs a notice for each of them at startup.
Note the following differences:

| Restate | perdure |
| --- | --- |
"""


def text() -> str:
    """Returns the configuration reference as Markdown."""
    rows = list(settings())
    parts = [_HEAD, _section("Node", "Top-level keys.", [r for r in rows if not r.path[1:]])]
    for name, table in TABLES.items():
        meaning = cleandoc(table.__doc__ or "")
        parts.append(_section(f"[{name}]", meaning, [r for r in rows if r.path[0] == name]))
    parts.append(_FOREIGN_HEAD)
    for restate_key, translation in TRANSLATIONS.items():
        parts.append(f"| `{'.'.join(restate_key)}` | `{'.'.join(translation.path)}` |\n")
    parts.append(_IGNORED_HEAD)
    for restate_key, consequence in CONSEQUENCES.items():
        parts.append(f"| `{'.'.join(restate_key)}` | {consequence} |\n")
    return "".join(parts)


def _section(title: str, meaning: str, rows: list[Setting]) -> str:
    lines = [f"\n## {title}\n\n{meaning}\n"]
    for row in rows:
        default = row.kind.show(row.default)
        lines.append(
            f"\n### `{row.key}`\n\n{row.meaning}\n\n{_limitations(row.applies)}"
            f"Default `{default}` · {_allowed_values(row)} · `{row.variable}`\n"
        )
    return "".join(lines)


def _limitations(applies: Applies) -> str:
    """Returns a paragraph listing the cases in which a setting has no effect.

    Returns an empty string if the setting always applies.
    """
    cases = [MODE_PHRASES[mode] for mode in ALL_NODES.modes & ~applies.modes]
    if applies.needs:
        cases.append(f"without {describe_conditions(applies.needs)}")
    if applies.unless:
        cases.append(f"with {describe_conditions(applies.unless)}")
    if applies.program_needs:
        condition = describe_conditions(applies.program_needs)
        cases.append(f"on a node that runs a program without {condition}")
    return f"No effect {'; '.join(cases)}.\n\n" if cases else ""


def _allowed_values(row: Setting) -> str:
    """Describes the values that a setting accepts.

    Common formats, such as durations, are only named here. The page explains their syntax in the
    "Value formats" section.
    """
    kind = row.kind
    if kind.name not in ("duration", "size", "address", "boolean"):
        return kind.syntax
    word = kind.syntax.rpartition("; or ")[2] if "; or " in kind.syntax else ""
    allowed = f"{kind.name} {kind.range}" if kind.range else kind.name
    return f"{allowed}, or {word}" if word else allowed


if __name__ == "__main__":
    print(text(), end="")
