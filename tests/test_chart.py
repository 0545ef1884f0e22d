"""The Helm chart contains the manifests of ``deploy/kubernetes/base``, changed by its values."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.test_kubernetes import KUBERNETES, Manifest, check_manifests, documents

CHART = KUBERNETES.with_name("chart")
_BASE = ("network-policy", "disruptions", "services", "nodes")

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def helm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The installed program, or one of conda-forge."""
    if path := shutil.which("helm"):
        return Path(path)
    if (path := shutil.which("micromamba")) is None:
        pytest.skip("needs helm, or micromamba to install it")
    folder = tmp_path_factory.mktemp("helm")
    command = [path, "create", "--yes", "--quiet", "--prefix", folder / "programs"]
    command += ["--root-prefix", folder / "packages", "--override-channels"]
    command += ["--channel", "conda-forge", "kubernetes-helm"]
    made = subprocess.run(command, capture_output=True, text=True)
    assert made.returncode == 0, made.stderr
    return folder / "programs" / "bin" / "helm"


def render(helm: Path, folder: Path, **values: Any) -> dict[tuple[str, str], Manifest]:
    """Returns the manifests of the chart by kind and name."""
    (folder / "values.json").write_text(yaml.safe_dump(values))
    command: list[str | Path] = [
        helm,
        "template",
        "perdure",
        CHART,
        "--namespace=shop",
        "--values",
        folder / "values.json",
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    manifests: list[Manifest] = list(yaml.safe_load_all(done.stdout))
    check_manifests(manifests)
    return {(item["kind"], item["metadata"]["name"]): item for item in manifests}


def test_chart_contains_manifests_unchanged(helm: Path, tmp_path: Path) -> None:
    base = [item for name in _BASE for item in documents(f"base/{name}.yaml")]
    assert list(render(helm, tmp_path, updatePolicy=False).values()) == base


def test_update_policy_is_limited_to_the_namespace(helm: Path, tmp_path: Path) -> None:
    made, name = render(helm, tmp_path), "perdure-updates-shop"
    policy, _ = documents("base/update-policy.yaml")
    assert made["ValidatingAdmissionPolicy", name]["spec"] == policy["spec"]
    binding = made["ValidatingAdmissionPolicyBinding", name]["spec"]
    assert binding["policyName"] == name
    selector = binding["matchResources"]["namespaceSelector"]
    assert selector == {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}


def test_zones_are_read_from_nodes(helm: Path, tmp_path: Path) -> None:
    made = render(helm, tmp_path, zonesFromNodes=True, image={"tag": 7})
    pod = made["StatefulSet", "perdure"]["spec"]["template"]["spec"]
    (init,), (container,) = pod["initContainers"], pod["containers"]
    assert init["image"] == container["image"] == "perdure:7"
    assert {"name": "PERDURE_CLUSTER__ZONE_FILE", "value": "/run/zone/name"} in container["env"]
    assert [each["name"] for each in container["volumeMounts"]] == ["data", "cluster", "zone"]
    assert [each["name"] for each in pod["volumes"]] == ["cluster", "zone", "kubernetes"]
    account = {"kind": "ServiceAccount", "name": pod["serviceAccountName"], "namespace": "shop"}
    assert made["ClusterRoleBinding", "perdure-zones-shop"]["subjects"] == [account]


def test_values_change_manifests(helm: Path, tmp_path: Path) -> None:
    made = render(
        helm,
        tmp_path,
        image={"repository": "registry.example.com/perdure", "tag": 7},
        replicas=5,
        engineProcesses=4,
        storage={"size": "1Ti", "class": "fast-ssd"},
        resources={"limits": {"memory": "8Gi"}},
        snapshots={"destination": "s3://my-bucket/perdure", "path-style": True},
        settings={"PERDURE_WORKER__TRIM_DELAY": "10s", "LIMIT": 1_000_000},
        secrets={"cluster": "secret", "credentials": {"AWS_ACCESS_KEY_ID": "key"}},
        ingress={"host": "durable.example.com", "class": "nginx", "tlsSecret": "web"},
        oneMachine=True,
    )
    spec = made["StatefulSet", "perdure"]["spec"]
    pod, (claim,) = spec["template"]["spec"], spec["volumeClaimTemplates"]
    assert spec["replicas"] == 5
    assert "affinity" not in pod
    assert pod["containers"][0]["image"] == "registry.example.com/perdure:7"
    assert pod["containers"][0]["resources"]["limits"] == {"memory": "8Gi"}
    assert claim["spec"]["storageClassName"] == "fast-ssd"
    assert claim["spec"]["resources"]["requests"] == {"storage": "1Ti"}
    assert made["ConfigMap", "perdure-settings"]["data"] == {
        "PERDURE_SNAPSHOTS__DESTINATION": "s3://my-bucket/perdure",
        "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
        "PERDURE_WORKER__TRIM_DELAY": "10s",
        "PERDURE_ENGINE_PROCESSES": "4",
        "LIMIT": "1000000",
    }
    assert made["Secret", "perdure-cluster"]["stringData"] == {"secret": "secret"}
    assert made["Secret", "perdure-credentials"]["stringData"] == {"AWS_ACCESS_KEY_ID": "key"}
    (rule,) = made["Ingress", "perdure"]["spec"]["rules"]
    assert rule["host"] == "durable.example.com"
