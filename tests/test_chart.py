"""The Helm chart contains the manifests of ``deploy/kubernetes/base``, changed by its values."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.conda import find_program
from tests.support.kubernetes_manifests import KUBERNETES, Manifest, check_manifests, documents

CHART = KUBERNETES.with_name("chart")
_BASE = ("network-policy", "disruptions", "defaults", "services", "nodes")

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def helm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return find_program("helm", "kubernetes-helm", tmp_path_factory.mktemp("helm"))


def render(
    helm: Path, folder: Path, chart: Path = CHART, **values: Any
) -> dict[tuple[str, str], Manifest]:
    """Returns the manifests of the chart by kind and name."""
    (folder / "values.json").write_text(yaml.safe_dump(values))
    command: list[str | Path] = [
        helm,
        "template",
        "perdure",
        chart,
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


def test_policies_are_limited_to_the_namespace(helm: Path, tmp_path: Path) -> None:
    made = render(helm, tmp_path)
    selector = {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}
    for manifest in documents("base/update-policy.yaml"):
        name, spec = f"{manifest['metadata']['name']}-shop", manifest["spec"]
        if manifest["kind"] == "ValidatingAdmissionPolicyBinding":
            spec["policyName"] = name
            spec.setdefault("matchResources", {})["namespaceSelector"] = selector
        assert made[manifest["kind"], name]["spec"] == spec


def render_hook(helm: Path, folder: Path, before: int, after: int) -> Manifest | None:
    """Returns the Job that an upgrade runs when it changes the number of pods."""
    (installed,) = documents("base/nodes.yaml")
    installed["spec"]["replicas"] = before
    installed["spec"]["template"]["spec"]["imagePullSecrets"] = [{"name": "login"}]
    # Without a cluster to look it up in, the installed StatefulSet is passed as a value.
    chart = shutil.copytree(CHART, folder / "chart")
    (chart / "templates/scale-down.yaml").write_text('{{ include "perdure.scaleDown" .Values }}')
    made = render(helm, folder, chart, installed=installed, replicas=after)
    return made.get(("Job", "perdure-scale-down"))


def test_surplus_nodes_are_removed_before_their_pods(helm: Path, tmp_path: Path) -> None:
    job = render_hook(helm, tmp_path, before=5, after=3)
    assert job is not None
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
    pod = job["spec"]["template"]
    assert pod["metadata"]["labels"]["perdure-admin"] == "allowed"
    assert pod["spec"]["imagePullSecrets"] == [{"name": "login"}]
    assert pod["spec"]["containers"][0]["args"] == ["perdure-4", "perdure-3"]


@pytest.mark.parametrize("after", [0, 2, 5, 6])
def test_other_upgrades_remove_no_node(helm: Path, tmp_path: Path, after: int) -> None:
    assert render_hook(helm, tmp_path, before=5, after=after) is None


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
    assert made["ServiceAccount", "perdure"] == documents("components/zones/access.yaml")[0]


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


def template_of(made: dict[tuple[str, str], Manifest]) -> Manifest:
    found: Manifest = made["StatefulSet", "perdure"]["spec"]["template"]
    return found


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (123456789012, "123456789012"),
        (0, "0"),
        (1.5, "1.5"),
        (False, "false"),
        *((each, each) for each in ("*.example.com", "0123", "on", "null", 'a: "b", #c\\ ü')),
        ("first\n---\nsecond\n", "first\n---\nsecond\n"),
    ],
)
def test_values_stay_text(helm: Path, tmp_path: Path, value: Any, text: str) -> None:
    entries = {"KEY": value, "123": value, "on": value}
    made = render(
        helm,
        tmp_path,
        image={"tag": value},
        imagePullSecrets=[value],
        serviceAccount={"name": value, "create": True, "annotations": entries},
        storage={"class": value},
        settings=entries,
        secrets={"cluster": value, "credentials": entries},
        ingress={"host": value, "class": value, "tlsSecret": value, "annotations": entries},
    )
    ingress, pod = made["Ingress", "perdure"], template_of(made)["spec"]
    expected = dict.fromkeys(entries, text)
    assert made["ConfigMap", "perdure-settings"]["data"] == expected
    assert made["Secret", "perdure-credentials"]["stringData"] == expected
    assert made["Secret", "perdure-cluster"]["stringData"] == {"secret": text}
    assert made["ServiceAccount", text]["metadata"]["annotations"] == expected
    assert ingress["metadata"]["annotations"] == expected
    assert ingress["spec"]["tls"] == [{"hosts": [text], "secretName": text}]
    assert ingress["spec"]["rules"][0]["host"] == ingress["spec"]["ingressClassName"] == text
    assert pod["containers"][0]["image"] == f"perdure:{text}"
    assert (pod["imagePullSecrets"], pod["serviceAccountName"]) == ([{"name": text}], text)
    (claim,) = made["StatefulSet", "perdure"]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["storageClassName"] == text


def test_number_that_would_lose_digits_is_rejected(helm: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="put it in quotes"):
        render(helm, tmp_path, secrets={"credentials": {"KEY": 12345678901234567891}})


def test_new_credentials_replace_the_pods(helm: Path, tmp_path: Path) -> None:
    first, same, second = (
        template_of(render(helm, tmp_path, secrets={"credentials": {"KEY": key}}))
        for key in ("first", "first", "second")
    )
    assert first == same != second
    assert first["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] == "perdure"


def test_existing_service_account_and_pull_secrets(helm: Path, tmp_path: Path) -> None:
    made = render(
        helm,
        tmp_path,
        zonesFromNodes=True,
        serviceAccount={"name": "ours"},
        imagePullSecrets=["first", {"name": "second"}],
    )
    pod = template_of(made)["spec"]
    assert pod["imagePullSecrets"] == [{"name": "first"}, {"name": "second"}]
    (subject,) = made["ClusterRoleBinding", "perdure-zones-shop"]["subjects"]
    assert pod["serviceAccountName"] == subject["name"] == "ours"
    assert "ServiceAccount" not in {kind for kind, _ in made}
    with pytest.raises(AssertionError, match=r"needs serviceAccount\.create"):
        render(helm, tmp_path, serviceAccount={"name": "ours", "annotations": {"role": "a"}})


def test_platform_can_choose_the_user(helm: Path, tmp_path: Path) -> None:
    context = template_of(render(helm, tmp_path, fixedUser=False))["spec"]["securityContext"]
    assert context.keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_values_of_an_earlier_chart_keep_the_defaults(helm: Path, tmp_path: Path) -> None:
    made = render(helm, tmp_path, fixedUser=None, serviceAccount=None, imagePullSecrets=None)
    assert made == render(helm, tmp_path)
