"""Stand-ins for the images that an engine in the lab would get from a registry."""

import shutil
from pathlib import Path

from tests.system.containers.engine import Engine
from tests.system.containers.lab import FOLDER, run, say
from tests.system.containers.packages import PROGRAMS, install_conda

PYTHON = "docker.io/library/python:3.13-slim"
STORE = "docker.io/chrislusf/seaweedfs:4.48"
_SYSTEM = Path("/run/system")  # in memory, where a sync costs nothing
_PACKAGES = ("ca-certificates", "netbase", "python-is-python3", "python3-pip", "wget")
_AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")
# The store of conda-forge is older than the image's, and its "mini" doesn't create buckets.
_STORE_ENTRYPOINT = """\
#!/bin/sh
for argument; do
    shift
    case $argument in -bucket=*) bucket=${argument#-bucket=} ;; *) set -- "$@" "$argument" ;; esac
done
{
    until wget -q -O /dev/null http://127.0.0.1:8333/healthz; do sleep 0.5; done
    until echo "s3.bucket.create -name $bucket" | weed shell 2>&1 | grep -i -E 'creat|exist'
    do sleep 0.5; done
} &
exec weed "$@"
"""
_STORE_DOCKERFILE = f"""\
FROM {PYTHON}
COPY weed entrypoint /usr/bin/
ENTRYPOINT ["/usr/bin/entrypoint"]
"""


def make_images(engine: Engine) -> None:
    """Makes the images that the engine hasn't kept from an earlier run."""
    if not engine.has_image(PYTHON):
        _make_python(engine)
    if not engine.has_image(STORE):
        _make_store(engine)


def _make_python(engine: Engine) -> None:
    """Makes a stand-in for the image of Python from Debian's packages."""
    say(f"making a stand-in for the image {PYTHON}")
    shutil.rmtree(_SYSTEM, ignore_errors=True)
    included = ",".join(_PACKAGES)
    run("debootstrap", "--variant=minbase", f"--include={included}", "trixie", _SYSTEM)
    if _AUTHORITIES.exists():  # builds reach package indexes as this machine does
        shutil.copy(_AUTHORITIES, _SYSTEM / _AUTHORITIES.relative_to("/"))
    archive = FOLDER / "system.tar"
    run("tar", "--directory", _SYSTEM, "--one-file-system", "--create", "--file", archive, ".")
    changes = ("ENV PIP_BREAK_SYSTEM_PACKAGES=1", "ENV LANG=C.UTF-8", 'CMD ["python3"]')
    options = [word for change in changes for word in ("--change", change)]
    run(engine.client, "import", *options, archive, PYTHON)
    archive.unlink()
    shutil.rmtree(_SYSTEM)


def _make_store(engine: Engine) -> None:
    """Makes a stand-in for the image of the object store."""
    install_conda("store", "seaweedfs")
    folder = FOLDER / "store"
    folder.mkdir(exist_ok=True)
    shutil.copy(PROGRAMS / "store" / "bin" / "weed", folder)
    (folder / "entrypoint").write_text(_STORE_ENTRYPOINT)
    (folder / "entrypoint").chmod(0o755)
    engine.build_from(STORE, _STORE_DOCKERFILE, folder)
