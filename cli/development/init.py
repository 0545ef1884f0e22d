"""``perdure init``: scaffolds an example service, its test and a skill for coding agents."""

import re
from importlib.resources import files
from pathlib import Path

import click

from perdure.cli.output import emit_json, print_message

_SKILL = "manual/python/SKILL.md"
# The example files are extracted from the skill, where each code block follows its file name.
_PROGRAM = re.compile(r"`(\w+\.py)`.*?^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


@click.command()
@click.argument(
    "folder", default=Path(), required=False, type=click.Path(path_type=Path, file_okay=False)
)
@click.option(
    "--skills",
    default=Path(".agents/skills"),
    show_default=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory in which coding agents look for skills, such as .claude/skills.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def init(folder: Path, skills: Path, as_json: bool) -> int:
    """Create a starter project.

    Writes an example service and its test to FOLDER (the current directory by default), along with
    a skill that teaches coding agents how to write, test, change and deploy durable functions.
    Existing files are never overwritten, so you can also run this command in an existing project.
    """
    skill = files("perdure.admin.ui").joinpath(_SKILL).read_text()
    wanted = {folder / skills / "perdure/SKILL.md": skill}
    wanted |= {folder / name: text for name, text in _PROGRAM.findall(skill)}
    kept = [path for path in wanted if path.exists()]
    written = [path for path in wanted if path not in kept]
    for path in written:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(wanted[path])
    if as_json:
        emit_json({"written": [*map(str, written)], "kept": [*map(str, kept)]})
        return 0
    for path in written:
        print_message(f"Created {path}.")
    for path in kept:
        print_message(f"Skipped {path}, which already exists.")
    place = "" if folder == Path() else f"cd {folder} && "
    print_message(f"Next: {place}perdure dev signup.py, or pytest")
    return 0
