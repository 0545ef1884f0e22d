"""Checks the manifests in ``deploy/kubernetes``, also as kustomize combines them."""

import re
import shutil
import subprocess
from itertools import combinations
from pathlib import Path

import pytest
import yaml
from tests.support.container_image import PORTS, config_of
from tests.support.kubernetes_manifests import KUBERNETES, Manifest, check_manifests, documents

import perdure
from perdure.cli.exit_codes import exit_code
from perdure.cluster.protocol.node_changes import LEAVING_MS
from perdure.core.errors import PerdureError
from perdure.core.limits import ENGINE_STOP_MS
from perdure.node.bootstrap.fencing import REMOVALS_FILE, check_not_removed
from perdure.node.config.model import Config
from perdure.storage.data_directory import Marker, write_marker
from perdure.storage.memory import MemoryDisk

KUSTOMIZE = "sigs.k8s.io/kustomize/kustomize/v5@v5.8.2"
MANIFESTS = sorted(
    path.relative_to(KUBERNETES).as_posix()
    for path in KUBERNETES.rglob("*.yaml")
    if path.name != "kustomization.yaml"
)


def nodes() -> Manifest:
    (stateful_set,) = documents("base/nodes.yaml")
    return stateful_set


# --- Files ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", MANIFESTS)
def test_manifests_are_valid(name: str) -> None:
    check_manifests(documents(name))


def test_kustomizations_list_all_manifests() -> None:
    listed = set()
    for path in KUBERNETES.rglob("kustomization.yaml"):
        document = yaml.safe_load(path.read_text())
        for name in (*document.get("resources", []), *document.get("components", [])):
            found = (path.parent / name).resolve()
            assert found.exists(), f"{path}: {name}"
            listed.add(found)
    assert {KUBERNETES / name for name in MANIFESTS} <= listed


def test_manifests_open_no_port() -> None:
    assert [path for path in KUBERNETES.rglob("*.yaml") if "__ACCESS" in path.read_text()] == []


def test_settings_can_close_the_admin_port_of_an_earlier_release() -> None:
    (container,) = nodes()["spec"]["template"]["spec"]["containers"]
    sources = [each["configMapRef"] for each in container["envFrom"][:2]]
    names = ["perdure-defaults", "perdure-settings"]  # the later one takes precedence
    assert sources == [{"name": name, "optional": True} for name in names]


def test_pods_form_one_cluster() -> None:
    spec = nodes()["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    values = {
        "metadata.name": "perdure-0",
        "metadata.namespace": "shop",
        "metadata.labels['topology.kubernetes.io/zone']": "",  # before Kubernetes 1.35
    }
    environment = {
        item["name"]: item["value"]
        if "value" in item
        else values[item["valueFrom"]["fieldRef"]["fieldPath"]]
        for item in container["env"]
    }
    example = yaml.safe_load((KUBERNETES / "example" / "kustomization.yaml").read_text())
    (settings,) = example["configMapGenerator"]
    assert {"configMapRef": {"name": settings["name"], "optional": True}} in container["envFrom"]
    environment |= dict(literal.split("=", 1) for literal in settings["literals"])
    config = config_of(
        {
            name: text.replace("$(PERDURE_NODE_NAME)", "perdure-0").replace("$(NAMESPACE)", "shop")
            for name, text in environment.items()
        }
    )
    assert config.cluster.zone is None
    assert config.ingress.advertised_address == "http://perdure.shop:8080/"
    assert config.snapshots.destination is not None
    names = [f"{nodes()['metadata']['name']}-{number}" for number in range(spec["replicas"])]
    assert [name for name, _ in config.cluster.members] == names
    assert config.cluster.members[0][1] == config.cluster.advertised_address
    assert {port["containerPort"] for port in container["ports"]} == PORTS


def test_ports_have_names_that_exist() -> None:
    (container,) = nodes()["spec"]["template"]["spec"]["containers"]
    known = {port["name"] for port in container["ports"]}
    services = {item["metadata"]["name"]: item["spec"] for item in documents("base/services.yaml")}
    assert nodes()["spec"]["serviceName"] in services
    used = {port["targetPort"] for spec in services.values() for port in spec["ports"]}
    (policy,) = documents("base/network-policy.yaml")
    *rules, between_nodes = policy["spec"]["ingress"]
    assert between_nodes == {"from": [{"podSelector": policy["spec"]["podSelector"]}]}  # any port
    allowed = {"nodes", "metadata", *(port["port"] for rule in rules for port in rule["ports"])}
    (monitor,) = documents("components/monitoring/pod-monitor.yaml")
    used |= {endpoint["port"] for endpoint in monitor["spec"]["podMetricsEndpoints"]}
    assert used == allowed == known


def test_nodes_have_time_to_hand_over() -> None:
    pod = nodes()["spec"]["template"]["spec"]
    (pause,) = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][1:]
    needed = (Config().shutdown_timeout_ms + ENGINE_STOP_MS) / 1000
    assert pod["terminationGracePeriodSeconds"] >= needed + int(pause)


def test_removed_node_leaves_the_service_before_it_stops() -> None:
    probe = nodes()["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]
    noticed_ms = 1000 * probe["periodSeconds"] * probe["failureThreshold"]
    assert 2 * noticed_ms <= LEAVING_MS


def test_secrets_are_readable_for_the_group_only() -> None:
    """Otherwise ``perdure doctor`` advises a chmod, which a mounted secret refuses."""
    pod = nodes()["spec"]["template"]["spec"]
    modes = [each["secret"]["defaultMode"] for each in pod["volumes"] if "secret" in each]
    assert modes == [0o440]
    assert pod["securityContext"]["fsGroup"] == pod["securityContext"]["runAsGroup"]


def test_disruption_budget_leaves_majority() -> None:
    (budget,) = documents("base/disruptions.yaml")
    assert budget["spec"]["maxUnavailable"] == 1


def test_update_policy_applies_to_the_pods_of_the_nodes() -> None:
    policy, binding, *_ = documents("base/update-policy.yaml")
    name, spec = nodes()["metadata"]["name"], binding["spec"]
    assert (spec["policyName"], spec["paramRef"]["name"]) == (policy["metadata"]["name"], name)
    assert spec["matchResources"]["objectSelector"] == nodes()["spec"]["selector"]
    assert "-" not in name  # the policy takes a pod's ordinal from after the first hyphen


def test_update_policy_recognises_the_error_of_a_removed_node() -> None:
    (container,) = nodes()["spec"]["template"]["spec"]["containers"]
    assert container["terminationMessagePolicy"] == "FallbackToLogsOnError"
    variables = documents("base/update-policy.yaml")[0]["spec"]["variables"]
    (rule,) = [each["expression"] for each in variables if each["name"] == "isRemoved"]
    (phrase,) = re.findall(r"contains\('(.+?)'\)", rule)
    disk = MemoryDisk()
    marker = Marker(
        format=1,
        cluster="perdure",
        fingerprint="a" * 32,
        node_id=4,
        node="perdure-3",
        storage_uuid="b" * 32,
        generation=1,
    )
    write_marker(disk, marker)
    disk.replace(REMOVALS_FILE, b'{"4": 1}')
    with pytest.raises(PerdureError, match=phrase) as refused:
        check_not_removed(disk)
    assert f"exitCode == {exit_code(refused.value)} " in rule


def test_unready_pods_stay_reachable_and_are_not_restarted() -> None:
    spec = nodes()["spec"]
    services = {item["metadata"]["name"]: item["spec"] for item in documents("base/services.yaml")}
    headless = services[spec["serviceName"]]
    assert headless["publishNotReadyAddresses"]
    assert {port["targetPort"] for port in headless["ports"]} == {"admin", "nodes", "metadata"}
    (container,) = spec["template"]["spec"]["containers"]
    for probe in ("startupProbe", "livenessProbe"):
        assert container[probe]["httpGet"] == {"path": "/health", "port": "monitoring"}


def test_images_have_tag_of_this_release() -> None:
    texts = [path.read_text() for path in KUBERNETES.rglob("*.yaml")]
    tags = re.findall(r"(?:image: perdure:|newTag: )([\w.]+)", "\n".join(texts))
    assert len(tags) == 4
    chart = yaml.safe_load((KUBERNETES.with_name("chart") / "Chart.yaml").read_text())
    assert {*tags, chart["version"], chart["appVersion"]} == {perdure.__version__}


# --- Combined by kustomize ------------------------------------------------------------------------


@pytest.fixture(scope="module")
def kustomize() -> list[str]:
    """The command that builds a folder: of an installed tool, or compiled by Go."""
    if path := shutil.which("kustomize"):
        return [path, "build"]
    if path := shutil.which("kubectl"):
        return [path, "kustomize"]
    if (path := shutil.which("go")) is None:
        pytest.skip("needs kustomize, kubectl or go")
    command = [path, "run", KUSTOMIZE]
    made = subprocess.run([*command, "version"], capture_output=True, text=True)
    if made.returncode != 0:
        pytest.skip(f"needs kustomize or kubectl, and go can't install kustomize: {made.stderr}")
    return [*command, "build"]


def build(kustomize: list[str], folder: Path) -> list[Manifest]:
    done = subprocess.run([*kustomize, str(folder)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return list(yaml.safe_load_all(done.stdout))


@pytest.mark.slow
@pytest.mark.long
def test_kustomize_builds_valid_manifests(kustomize: list[str], tmp_path: Path) -> None:
    check_manifests(build(kustomize, KUBERNETES))
    copy = tmp_path / "kubernetes"
    shutil.copytree(KUBERNETES, copy)
    path = copy / "example" / "kustomization.yaml"
    # All components at once. The one for a single machine removes what the others leave.
    path.write_text(re.sub(r"(?m)^  # - (\.\./components/\S+).*$", r"  - \1", path.read_text()))
    manifests = build(kustomize, copy / "example")
    check_manifests(manifests)
    assert {"PodMonitor", "CronJob", "Namespace"} <= {item["kind"] for item in manifests}
    (stateful_set,) = [item for item in manifests if item["kind"] == "StatefulSet"]
    pod = stateful_set["spec"]["template"]["spec"]
    assert "affinity" not in pod
    assert pod["initContainers"][0]["image"] == pod["containers"][0]["image"]
    (binding,) = [item for item in manifests if item["kind"] == "ClusterRoleBinding"]
    account = {"kind": "ServiceAccount", "name": pod["serviceAccountName"], "namespace": "perdure"}
    assert binding["subjects"] == [account]
    variables = {each["name"]: each.get("value", "") for each in pod["containers"][0]["env"]}
    config = config_of({name: variables[name] for name in variables if "_TLS__" in name})
    names = list(variables)  # a value may name only what stands before it
    assert names.index("NAMESPACE") < names.index("PERDURE_INGRESS__ADVERTISED_ADDRESS")
    assert variables["PERDURE_INGRESS__ADVERTISED_ADDRESS"].startswith("https://perdure.")
    (mount,) = [each for each in pod["containers"][0]["volumeMounts"] if each["name"] == "tls"]
    assert config.tls.certificate_file == Path(mount["mountPath"], "tls.crt")
    assert config.tls.key_file == Path(mount["mountPath"], "tls.key")
    names = {item["metadata"]["name"] for item in manifests if item["kind"] == "ConfigMap"}
    assert {pod["containers"][0]["envFrom"][1]["configMapRef"]["name"]} == names


@pytest.mark.slow
@pytest.mark.long
def test_installations_share_nothing_that_differs(kustomize: list[str], tmp_path: Path) -> None:
    root = shutil.copytree(KUBERNETES, tmp_path / "kubernetes")
    example = (root / "example" / "kustomization.yaml").read_text()

    def install(namespace: str, text: str) -> dict[tuple[str, str], Manifest]:
        """Returns the cluster-scoped resources of a copy of the example."""
        folder = shutil.copytree(root / "example", root / namespace)
        text = text.replace("namespace: perdure", f"namespace: {namespace}")
        (folder / "kustomization.yaml").write_text(text)
        scoped = [each for each in build(kustomize, folder) if "namespace" not in each["metadata"]]
        return {(each["kind"], each["metadata"]["name"]): each for each in scoped}

    earlier = install("earlier", example.partition("replacements:")[0])
    assert ("ClusterRoleBinding", "perdure-zones") in earlier
    without_zones = install("plain", example.replace("- ../components/zones", ""))
    copies = [earlier, without_zones, install("shop", example), install("shop-test", example)]
    for first, second in combinations(copies, 2):
        assert all(first[name] == second[name] for name in first.keys() & second.keys())
