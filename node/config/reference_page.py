"""Generates docs/configuration.md from the settings' definitions; a test checks that it is current.

``python -m perdure.node.config.reference_page > docs/configuration.md``
"""

from inspect import cleandoc

from perdure.node.config import durations, values
from perdure.node.config.model import TABLES, Setting, settings
from perdure.node.config.modes import ALL_NODES, PLACES, Applies, describe_conditions
from perdure.node.config.restate_keys import CONSEQUENCES, TRANSLATIONS

_HEAD = f"""# Configuration

<!-- Generated: python -m perdure.node.config.reference_page > docs/configuration.md -->

A node starts without any configuration. Values come from four sources; later ones win:

1. the defaults below;
2. a TOML file, named by `--config-file` or `PERDURE_CONFIG`;
3. environment variables: `PERDURE_` and the key, with `__` between table and name, and `_` for `-`;
4. flags of `perdure server`, `perdure up` and `perdure dev`.

`perdure config` prints every value in effect and its source. With an unknown key or a value that
isn't allowed, the node doesn't start: the error names the key, the file, the line and the allowed
values. Changes of the file take effect at the next start. Names may be written with `-` or `_`.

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

The same settings as variables: `PERDURE_BASE_DIR=/var/lib/perdure`,
`PERDURE_INGRESS__ADVERTISED_ADDRESS=https://calls.example.com`,
`PERDURE_INVOKER__ADDITIONAL_REQUEST_HEADERS='x-tenant=blue'`.
Values in quotes, brackets or braces are read as TOML.

Files may be in UTF-8, or in UTF-16 with a byte order mark. This includes keys, certificates and
any other file that a setting refers to.

A setting that has no effect, such as `cluster.replication` on a single node, causes a warning at
startup. Each entry below lists the cases. If ignoring a setting would lose data or leave a port
unprotected, the node refuses to start instead. `perdure run` and `Embedded` apply no settings, and
warn about any that they find in the environment.

Types of values:

- **duration**: {durations.SYNTAX}. A number without a unit is rejected.
- **size**: {values.SIZE_SYNTAX}. kB and MB are powers of ten, KiB and MiB powers of two.
- **address**: {values.ADDRESS_SYNTAX}. Port 0 stands for any free port.
- **boolean**: `true` or `false`.

Values of headers may be credentials, so every output shows `***` instead of them.
"""

_FOREIGN_HEAD = """
## Configuration of a Restate server

perdure also accepts the configuration of a Restate server, in the file and as `RESTATE_…`
variables. If the same source has both keys, perdure's own key wins. This table lists keys with
another name here. Other keys, such as `base-dir` and `bind-ip`, are the same.

| Restate | perdure |
| --- | --- |
"""

_IGNORED_HEAD = """
All other settings of a Restate server are ignored, and the node logs a notice for each at the
start. Note these differences:

| Restate | perdure |
| --- | --- |
"""


def text() -> str:
    """Returns the whole page as Markdown."""
    rows = list(settings())
    parts = [_HEAD, _section("Node", "Top level of the file.", [r for r in rows if not r.path[1:]])]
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
    """Returns a paragraph about the cases in which a setting has no effect, if there are any."""
    cases = [PLACES[mode] for mode in ALL_NODES.modes & ~applies.modes]
    if applies.needs:
        cases.append(f"without {describe_conditions(applies.needs)}")
    if applies.unless:
        cases.append(f"with {describe_conditions(applies.unless)}")
    if not applies.with_program:
        cases.append("on a node that runs a program")
    return f"No effect {'; '.join(cases)}.\n\n" if cases else ""


def _allowed_values(row: Setting) -> str:
    """Returns the allowed values; for types that the page's head explains, only name and bounds."""
    kind = row.kind
    if kind.name not in ("duration", "size", "address", "boolean"):
        return kind.syntax
    word = kind.syntax.rpartition("; or ")[2] if "; or " in kind.syntax else ""
    allowed = f"{kind.name} {kind.range}" if kind.range else kind.name
    return f"{allowed}, or {word}" if word else allowed


if __name__ == "__main__":
    print(text(), end="")
