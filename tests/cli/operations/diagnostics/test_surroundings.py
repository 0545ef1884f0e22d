"""Checks of a machine know whether they run in a container."""

from pathlib import Path

import pytest

from perdure.cli.operations.diagnostics.findings import Level
from perdure.cli.operations.diagnostics.machine import check_settings, is_container
from perdure.node.config.resolution import resolve


@pytest.mark.parametrize("mark", [".dockerenv", "run/.containerenv"])
def test_container_is_recognised(tmp_path: Path, mark: str) -> None:
    assert not is_container(tmp_path, {})
    assert is_container(tmp_path, {"KUBERNETES_SERVICE_HOST": "10.0.0.1"})
    (tmp_path / mark).parent.mkdir(exist_ok=True)
    (tmp_path / mark).touch()
    assert is_container(tmp_path, {})


def test_secret_that_a_container_mounts_may_be_readable(tmp_path: Path) -> None:
    """The image runs as a user of its own, which isn't the owner of the mounted file."""
    secret = tmp_path / "cluster.secret"
    secret.write_text("0123456789abcdef0123456789abcdef")
    secret.chmod(0o644)
    config = resolve(None, {"PERDURE_CLUSTER__SECRET_FILE": str(secret)}, {}).config
    (found,) = check_settings(config)
    assert (found.level, found.advice[-4:]) == (Level.WARNING, "cret")
    assert "all users of this machine can read the secret" in found.what
    (found,) = check_settings(config, has_users=False)
    assert found.level is Level.OK


def test_address_for_streams_must_be_reachable_in_a_cluster(tmp_path: Path) -> None:
    def notes(**variables: str) -> list[str]:
        settings = {f"PERDURE_{name}": value for name, value in variables.items()}
        settings["PERDURE_CLUSTER__INSECURE"] = "true"
        found = check_settings(resolve(None, settings, {}).config)
        return [each.what for each in found if each.level is Level.NOTE]

    assert notes(BIND_IP="*") == []
    here = {
        "NODE_NAME": "a",
        "CLUSTER__MEMBERS": "a=127.0.0.1:5123, b=127.0.0.1:6123, c=127.0.0.1:7123",
    }
    assert notes(**here) == []
    members = "a=10.0.0.1:5123, b=10.0.0.2:5123, c=10.0.0.3:5123"
    far = {"NODE_NAME": "a", "CLUSTER__MEMBERS": members, "BIND_IP": "*"}
    (what,) = notes(**far)
    assert "can't reach http://localhost:8080/, the URL that they are given for streams" in what
    assert notes(**far, INGRESS__ADVERTISED_ADDRESS="http://10.0.0.1:8080") == []
