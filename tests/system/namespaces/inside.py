"""The first process of a container: creates its file system and executes its command.

``machine.py`` starts it in new mount, process and host-name namespaces, with the path of a JSON
document and a pipe as its arguments. The root is a small file system in memory. It contains most
folders of the machine, private ones for the others, and the mounts of the container. It uses only
the standard library.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

# Folders that a container doesn't share with the machine.
_PRIVATE = frozenset({"proc", "run", "var"})
_ROOT_USER = 0


def mount(*arguments: str) -> None:
    subprocess.run(["mount", *arguments], check=True)


def make_root(root: Path, document: dict[str, Any]) -> None:
    """Creates the file system of the container at ``root``."""
    mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", str(root))
    targets = [Path(item["target"]) for item in document["mounts"]]
    private = _PRIVATE | {target.parts[1] for target in targets if len(target.parts) > 1} - {"etc"}
    for path in Path("/").iterdir():
        target_path = root / path.name
        if path.is_symlink():
            target_path.symlink_to(path.readlink())
        elif path.is_dir():
            target_path.mkdir()
            if path.name not in private:
                mount("--rbind", str(path), str(target_path))
    for path in document["needed"]:
        if Path(path).parts[1] in private:
            _bind(path, root, path)
    mount("-t", "proc", "proc", str(root / "proc"))
    mount("-t", "tmpfs", "-o", "mode=1777", "tmpfs", str(root / "dev/shm"))
    for item in document["mounts"]:
        _bind(item["source"], root, item["target"])
        if item["is_read_only"]:
            mount("-o", "remount,bind,ro", str(root / item["target"].lstrip("/")))


def _bind(source: str, root: Path, target: str) -> None:
    target_path = root / target.lstrip("/")
    if Path(source).is_dir():
        target_path.mkdir(parents=True, exist_ok=True)
    else:
        target_path.parent.mkdir(parents=True, exist_ok=True)
        target_path.touch()
    mount("--bind", source, str(target_path))


def run_command(document: dict[str, Any]) -> None:
    """Replaces this process by the command, as the image's user.

    The command may read all files, because the interpreter may be in a folder of root. It may write
    only the user's files.
    """
    environment = document["environment"]
    arguments: list[str] = document["command"]
    program = shutil.which(arguments[0], path=environment["PATH"])
    if program is None:
        raise SystemExit(f"{arguments[0]} is not installed")
    # Only the command itself gets the preloaded library, not ``setpriv``.
    preload = environment.pop("LD_PRELOAD", None)
    command = [*(["env", f"LD_PRELOAD={preload}"] if preload else []), program, *arguments[1:]]
    if document["user"] != _ROOT_USER:
        user = str(document["user"])
        reader = ["--inh-caps", "-all,+dac_read_search", "--ambient-caps", "+dac_read_search"]
        identity = ["--reuid", user, "--regid", user, "--clear-groups", "--bounding-set"]
        command = ["setpriv", *reader, *identity, "-all,+dac_read_search", "--", *command]
    os.execvpe(command[0], command, environment)


def main() -> None:
    begun = int(sys.argv[2])  # a pipe, which tells ``machine.py`` that this process is there
    os.write(begun, b".")
    os.close(begun)
    document = json.loads(Path(sys.argv[1]).read_text())
    socket.sethostname(document["name"])
    root = Path(document["root"])
    root.mkdir(exist_ok=True)
    make_root(root, document)
    os.chroot(root)
    os.chdir(document["folder"])
    run_command(document)


if __name__ == "__main__":
    main()
