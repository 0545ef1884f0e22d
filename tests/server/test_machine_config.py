"""The configuration of the engine processes of a machine in a cluster."""

from pathlib import Path

import pytest

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.model import Config
from perdure.node.config.resolution import resolve
from perdure.server.machine_config import DRAINED, machine_configs, needed_processes
from perdure.storage.data_directory import MARKER, nodes_beside


def _config(folder: Path, **settings: str) -> Config:
    defaults = {
        "BASE_DIR": str(folder),
        "NODE_NAME": "n1",
        "BIND_IP": "*",
        "CLUSTER__MEMBERS": "n1=one:6000, n2=two:6000, n3=three:6000",
    }
    variables = {f"PERDURE_{name}": value for name, value in (defaults | settings).items()}
    return resolve(None, variables, {}).config


def _join(folder: Path) -> None:
    folder.mkdir()
    (folder / MARKER).touch()


def test_one_process_keeps_its_configuration(tmp_path: Path) -> None:
    assert machine_configs(_config(tmp_path), 1) == [_config(tmp_path)]


def test_processes_share_a_host_and_have_their_own_names_and_ports(tmp_path: Path) -> None:
    config = _config(tmp_path)
    configs = machine_configs(config, 3)
    assert [each.node_name for each in configs] == ["n1", "n1-p2", "n1-p3"]
    assert [each.bind_address.port for each in configs] == [5122, 5132, 5142]
    assert [each.cluster.bind_address.port for each in configs] == [5123, 5133, 5143]
    assert [each.cluster.advertised_address for each in configs] == [None, "one:6010", "one:6020"]
    for each in configs:
        assert (each.cluster.host, each.cluster.members) == ("n1", config.cluster.members)
        assert (each.ingress, each.admin) == (config.ingress, config.admin)


def test_explicit_host_and_address_are_kept(tmp_path: Path) -> None:
    config = _config(
        tmp_path, NODE_NAME="n4", CLUSTER__HOST="rack7", CLUSTER__ADVERTISED_ADDRESS="[::1]:7000"
    )
    cluster = machine_configs(config, 2)[1].cluster
    assert (cluster.host, cluster.advertised_address) == ("rack7", "[::1]:7010")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"BIND_ADDRESS": ":65530"}, "bind-address .* is too high"),
        ({"INGRESS__BIND_ADDRESS": ":5133"}, "used by ingress.bind-address"),
        ({"BIND_ADDRESS": ":5114"}, "used by the metadata member"),
        ({"CLUSTER__MEMBERS": "n1=a:1, n1-p2=a:11, n2=b:1"}, "list each machine once"),
        ({"NODE_NAME": "n" * 63, "CLUSTER__ADVERTISED_ADDRESS": "a:1"}, "node-name is too long"),
    ],
)
def test_unsuitable_settings_are_rejected(
    tmp_path: Path, settings: dict[str, str], message: str
) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        machine_configs(_config(tmp_path, **settings), 2)


def test_number_can_be_lowered_only_after_a_drain(tmp_path: Path) -> None:
    config = _config(tmp_path)
    for name in ("n1", "n1-p2", "n1-p3"):
        _join(tmp_path / name)
    (tmp_path / "n1-p4").mkdir()  # it never joined
    assert needed_processes(config) == 3
    assert len(machine_configs(config, 5)) == 5
    with pytest.raises(InvalidConfiguration, match="perdure nodes remove n1-p3 --drain"):
        machine_configs(config, 2)
    (tmp_path / "n1-p3" / DRAINED).touch()
    assert len(machine_configs(config, 2)) == 2
    with pytest.raises(InvalidConfiguration, match="need the data of n1-p2\\. "):
        machine_configs(config, 1)


def test_new_process_is_not_advised_to_take_over_the_data_of_another(tmp_path: Path) -> None:
    _join(tmp_path / "n1")
    assert nodes_beside(tmp_path / "n1-p2") == []
    assert nodes_beside(tmp_path / "n2") == ["n1"]
