"""The Helm chart contains the manifests of ``deploy/kubernetes/base``, changed by its values."""

import json
import runpy
import shutil
import subprocess
from base64 import b64decode
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.conda import find_program
from tests.support.kubernetes_api import serve_stateful_set
from tests.support.kubernetes_manifests import KUBERNETES, Manifest, check_manifests, documents
from tools import chart_files

CHART = KUBERNETES.with_name("chart")
_BASE = ("network-policy", "disruptions", "services", "nodes")
_EARLIER_RELEASE = Path(__file__).with_name("chart_0_10_0.yaml")
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_TOLERATION = {"key": "pool", "value": "data", "effect": "NoSchedule"}
_FROM_SECRET = {"valueFrom": {"secretKeyRef": {"name": "shop", "key": "password"}}}
_LIVE_UPGRADE = ("--is-upgrade", "--dry-run=server", "--disable-openapi-validation")
_KEY = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "perdure-scale-down"}}
_OPEN_ADMIN = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "metadata": {"name": "perdure-defaults", "labels": {"app.kubernetes.io/name": "perdure"}},
    "data": {"PERDURE_ADMIN__ACCESS": "open"},
}

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def helm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return find_program("helm", "kubernetes-helm", tmp_path_factory.mktemp("helm"))


def run_helm(
    helm: Path, folder: Path, values: dict[str, Any], verb: str, *options: str, chart: Path = CHART
) -> str:
    (folder / "values.yaml").write_text(yaml.safe_dump(values))
    command = [helm, verb, "perdure", chart, "--namespace=shop", "--values=values.yaml", *options]
    environment = {"HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}
    if (releases := folder / "releases.json").exists():
        environment |= {"HELM_DRIVER": "memory", "HELM_MEMORY_DRIVER_DATA": str(releases)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def render(
    helm: Path, folder: Path, *options: str, **values: Any
) -> dict[tuple[str, str], Manifest]:
    """Returns the manifests of the chart by kind and name."""
    return parse(run_helm(helm, folder, values, "template", *options))


def parse(text: str) -> dict[tuple[str, str], Manifest]:
    manifests: list[Manifest] = list(yaml.safe_load_all(text))
    check_manifests(manifests)
    return {(item["kind"], item["metadata"]["name"]): item for item in manifests}


def dry_run(
    helm: Path, folder: Path, values: dict[str, Any], verb: str, *options: str
) -> tuple[str, str]:
    """Returns the manifests and the notes of an install or an upgrade."""
    options += ("--dry-run=client", "--disable-openapi-validation", "--output=json")
    # Helm contacts the cluster even for this kind of dry run.
    with serve_stateful_set(documents("base/nodes.yaml")[0], "other", folder / "kubeconfig"):
        release = json.loads(run_helm(helm, folder, values, verb, *options))
    return release["manifest"], release["info"]["notes"]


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


def test_chart_has_current_copies_instead_of_symlinks() -> None:
    assert [path for path in CHART.rglob("*") if path.is_symlink()] == []
    copies = {path: path.read_text() for path in chart_files.FOLDER.rglob("*.yaml")}
    assert copies == chart_files.render_chart_files(), "run `make generate`"


def upgrade(
    helm: Path, folder: Path, applied: int | None, live: int, replicas: int | None
) -> tuple[Manifest, Manifest | None]:
    """Returns the StatefulSet and the hook of an upgrade. ``applied`` is the previous value."""
    (installed,) = documents("base/nodes.yaml")
    if applied is not None:
        installed["metadata"]["annotations"] = {"perdure/replicas": str(applied)}
    installed["spec"]["replicas"] = live
    installed["spec"]["template"]["spec"]["imagePullSecrets"] = [{"name": "login"}]
    values = {} if replicas is None else {"replicas": replicas}
    with serve_stateful_set(installed, "shop", folder / "kubeconfig", _KEY):
        made = render(helm, folder, *_LIVE_UPGRADE, updatePolicy=False, **values)
    return made["StatefulSet", "perdure"], made.get(("Job", "perdure-scale-down"))


def test_removing_nodes_needs_a_key_unless_the_port_is_open(helm: Path, tmp_path: Path) -> None:
    installed = render(helm, tmp_path, replicas=4)["StatefulSet", "perdure"]
    advice = "auth create scale-down.*\n.*create secret generic perdure-scale-down"
    with (
        serve_stateful_set(installed, "shop", tmp_path / "kubeconfig"),
        pytest.raises(AssertionError, match=advice),
    ):
        render(helm, tmp_path, *_LIVE_UPGRADE, replicas=3)
    with serve_stateful_set(installed, "shop", tmp_path / "kubeconfig", _OPEN_ADMIN):
        assert ("Job", "perdure-scale-down") in render(helm, tmp_path, *_LIVE_UPGRADE, replicas=3)


@pytest.mark.parametrize("existing", [[], [_OPEN_ADMIN]], ids=["closed", "open"])
def test_upgrade_leaves_the_admin_port_as_it_is(helm, tmp_path, existing) -> None:
    (installed,) = documents("base/nodes.yaml")
    with serve_stateful_set(installed, "shop", tmp_path / "kubeconfig", *existing):
        made = render(helm, tmp_path, *_LIVE_UPGRADE)
    assert [each for each in made.values() if "__ACCESS" in str(each)] == existing


def test_lowered_value_removes_nodes_before_their_pods(helm: Path, tmp_path: Path) -> None:
    nodes, job = upgrade(helm, tmp_path, applied=5, live=5, replicas=3)
    assert nodes["spec"]["replicas"] == 3
    assert job is not None
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
    pod = job["spec"]["template"]
    assert pod["metadata"]["labels"]["perdure-admin"] == "allowed"
    assert pod["spec"]["imagePullSecrets"] == [{"name": "login"}]
    (container,) = pod["spec"]["containers"]
    assert container["command"] == ["python", "-c", (CHART / "scale_down.py").read_text()]
    assert container["args"] == ["perdure-4", "perdure-3"]


@pytest.mark.parametrize(
    ("applied", "replicas", "count", "recorded"),
    [
        pytest.param(None, None, 5, None, id="never set"),
        pytest.param(3, None, 5, "3", id="values not reused"),
        pytest.param(3, 3, 5, "3", id="unchanged"),
        pytest.param(3, 6, 6, "6", id="raised"),
        pytest.param(None, 0, 0, "0", id="stopped"),
        pytest.param(5, 2, 2, "2", id="left to the admission policy"),
    ],
)
def test_other_upgrades_remove_no_node(helm, tmp_path, applied, replicas, count, recorded) -> None:
    nodes, job = upgrade(helm, tmp_path, applied, live=5, replicas=replicas)
    assert (nodes["spec"]["replicas"], job) == (count, None)
    assert nodes["metadata"].get("annotations", {}).get("perdure/replicas") == recorded


@pytest.mark.parametrize("applied", [None, 3])
def test_new_value_below_live_count_must_have_been_lowered(helm, tmp_path, applied) -> None:
    with pytest.raises(AssertionError, match="Upgrade with replicas=5"):
        upgrade(helm, tmp_path, applied, live=5, replicas=4)


@pytest.mark.parametrize(
    ("copies", "surplus", "is_refused"),
    [
        (3, {}, True),
        (2, {}, False),
        (3, {"state": "dead"}, False),
        (3, {"worker": "draining"}, False),
        (4, {"state": "dead"}, True),
    ],
)
def test_hook_checks_the_final_count(copies, surplus, is_refused) -> None:
    check = runpy.run_path(str(CHART / "scale_down.py"))["_check_final_count"]
    rows = [{"host": host, "state": "alive", "worker": "active"} for host in "aabbccddee"]
    status = {"replication": copies, "nodes": [*rows[:6], *(row | surplus for row in rows[6:])]}
    with pytest.raises(SystemExit, match="copies --log 2") if is_refused else nullcontext():
        check(status, {"d", "e"})


def test_programs_run_in_nodes_and_in_separate_workers(helm: Path, tmp_path: Path) -> None:
    workers = {"program": "gpu:app", "image": {"tag": 8}, "replicas": 0, "graceSeconds": 600}
    workers |= {"args": ["--processes", 2], "env": {"LIMIT": 1_000_000}}
    made = render(helm, tmp_path, program="shop.py", workers=workers, imagePullSecrets=["login"])
    assert template_of(made)["spec"]["containers"][0]["args"] == ["server", "shop.py"]
    spec = made["Deployment", "perdure-workers"]["spec"]
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    assert (spec["replicas"], container["image"]) == (0, "perdure:8")
    assert " ".join(container["args"]) == (
        "run gpu:app --connect=http://perdure.shop:8080 --ready-address=:5122 --grace=600 "
        "--processes 2"
    )
    assert container["env"] == [{"name": "LIMIT", "value": "1000000"}]
    assert pod["terminationGracePeriodSeconds"] > 600
    assert pod["imagePullSecrets"] == [{"name": "login"}]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": "four"}, "must be a whole number"),
        ({"workers": {"replicas": 2}}, "workers.program is required"),
        ({"workers": {"program": "shop.py", "count": 2}}, "workers.count is not a value"),
        ({"workers": {"program": "shop.py", "env": ["A=b"]}}, r"workers.env\[0\] has no name"),
        ({"extraVolumes": [{"name": "data", "emptyDir": {}}]}, "a volume named data"),
        ({"snapshot": {"destination": "s3://bucket"}}, "snapshot is not .*: use snapshots"),
        ({"replicaCount": 5}, "replicaCount is not .*: use replicas"),
        ({"persistence": {"size": "1Ti"}}, "persistence is not .*: use storage"),
        ({"storageClass": "fast"}, " storageClass is not .*: use storage.class"),
        ({"storage": {"storageClass": "fast"}}, "storage.storageClass is not .*storage.class"),
        ({"settings": [{"name": "A", "value": "b"}]}, r"settings\[\] is not .*: use a map"),
        ({"settings": {"A": {"valueFrom": {}}}}, "settings.A.valueFrom is not .*perdure-cred"),
        ({"secrets": {"credentials": {"A": {"valueFrom": {}}}}}, "credentials.A.valueFrom is not"),
    ],
)
def test_mistaken_values_are_rejected(helm, tmp_path, values, message) -> None:
    with pytest.raises(AssertionError, match=message):
        render(helm, tmp_path, **values)


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"snapshots": {"destination": "s3://bucket"}},
        {"settings": {"PERDURE_SNAPSHOTS__DESTINATION": "s3://bucket"}},
    ],
)
def test_notes_warn_if_there_is_no_backup(helm, tmp_path, values) -> None:
    _, notes = dry_run(helm, tmp_path, values, "install")
    assert "kubectl --namespace shop rollout status" in notes
    assert ("has no backup" in notes) == (not values)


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
    assert read_secret(made, "perdure-cluster") == {"secret": "secret"}
    assert read_secret(made, "perdure-credentials") == {"AWS_ACCESS_KEY_ID": "key"}
    (rule,) = made["Ingress", "perdure"]["spec"]["rules"]
    assert rule["host"] == "durable.example.com"


def read_secret(made: dict[tuple[str, str], Manifest], name: str) -> dict[str, str]:
    secret = made["Secret", name]
    assert "stringData" not in secret, "an upgrade can remove keys only from `data`"
    return {key: b64decode(text, validate=True).decode() for key, text in secret["data"].items()}


def test_empty_credentials_are_rendered(helm: Path, tmp_path: Path) -> None:
    made = render(helm, tmp_path, secrets={"credentials": {"EMPTY": ""}})
    assert read_secret(made, "perdure-credentials") == {"EMPTY": ""}


def template_of(made: dict[tuple[str, str], Manifest]) -> Manifest:
    found: Manifest = made["StatefulSet", "perdure"]["spec"]["template"]
    return found


def workers_of(made: dict[tuple[str, str], Manifest]) -> Manifest:
    template: Manifest = made["Deployment", "perdure-workers"]["spec"]["template"]
    return template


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
    maps = dict.fromkeys(("podLabels", "podAnnotations", "nodeSelector"), entries)
    variables = [{"name": name, "value": value} for name in entries]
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
        workers={"program": "shop.py", "env": variables, **maps},
        **maps,
    )
    ingress, pod = made["Ingress", "perdure"], template_of(made)["spec"]
    expected = dict.fromkeys(entries, text)
    assert made["ConfigMap", "perdure-settings"]["data"] == expected
    assert read_secret(made, "perdure-credentials") == expected
    assert read_secret(made, "perdure-cluster") == {"secret": text}
    assert made["ServiceAccount", text]["metadata"]["annotations"] == expected
    assert ingress["metadata"]["annotations"] == expected
    assert ingress["spec"]["tls"] == [{"hosts": [text], "secretName": text}]
    assert ingress["spec"]["rules"][0]["host"] == ingress["spec"]["ingressClassName"] == text
    assert pod["containers"][0]["image"] == f"perdure:{text}"
    assert (pod["imagePullSecrets"], pod["serviceAccountName"]) == ([{"name": text}], text)
    (claim,) = made["StatefulSet", "perdure"]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["storageClassName"] == text
    for template in (template_of(made), workers_of(made)):
        assert template["metadata"]["labels"].items() > expected.items()
        assert template["metadata"]["annotations"].items() >= expected.items()
        assert template["spec"]["nodeSelector"] == expected
    (container,) = workers_of(made)["spec"]["containers"]
    assert container["env"] == [{"name": name, "value": text} for name in entries]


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
    missing = ("fixedUser", "serviceAccount", "imagePullSecrets", "program", "workers")
    missing += tuple(pod_values("any"))
    made = render(helm, tmp_path, **dict.fromkeys(missing))
    assert made == render(helm, tmp_path)


def pod_values(name: str) -> dict[str, Any]:
    """Returns every value that both nodes and workers accept, marked with ``name``."""
    terms = [{"matchExpressions": [{"key": name, "operator": "Exists"}]}]
    apart = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": name}}}
    return {
        "nodeSelector": {"pool": name},
        "tolerations": [{"key": name, "operator": "Exists"}],
        "affinity": {
            "nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}},
            "podAntiAffinity": {_REQUIRED: [apart]},
        },
        "priorityClassName": name,
        "podLabels": {"team": name},
        "podAnnotations": {"owner": name},
        "extraVolumes": [{"name": name, "emptyDir": {}}],
        "extraVolumeMounts": [{"name": name, "mountPath": f"/{name}"}],
    }


def add_pod_values(template: Manifest, values: dict[str, Any]) -> None:
    """Changes a pod template that has no affinity as ``values`` should."""
    metadata, pod = template["metadata"], template["spec"]
    metadata["labels"] |= values["podLabels"]
    metadata.setdefault("annotations", {}).update(values["podAnnotations"])
    for name in ("nodeSelector", "tolerations", "affinity", "priorityClassName"):
        assert name not in pod
        pod[name] = values[name]
    pod.setdefault("volumes", []).extend(values["extraVolumes"])
    pod["containers"][0].setdefault("volumeMounts", []).extend(values["extraVolumeMounts"])


def test_nodes_and_workers_have_their_own_pod_values(helm: Path, tmp_path: Path) -> None:
    common: dict[str, Any] = {"oneMachine": True, "zonesFromNodes": True}
    workers = {"program": "shop.py"}
    expected = render(helm, tmp_path, workers=workers, **common)
    common |= pod_values("nodes")
    add_pod_values(template_of(expected), common)
    assert render(helm, tmp_path, workers=workers, **common) == expected
    workers |= pod_values("workers")
    add_pod_values(workers_of(expected), workers)
    assert render(helm, tmp_path, workers=workers, **common) == expected


def test_affinity_keeps_nodes_on_separate_machines(helm: Path, tmp_path: Path) -> None:
    (base,) = documents("base/nodes.yaml")
    (rule,) = base["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"][_REQUIRED]
    affinity = pod_values("nodes")["affinity"]
    made = render(helm, tmp_path, affinity=affinity)
    affinity["podAntiAffinity"][_REQUIRED].insert(0, rule)
    assert template_of(made)["spec"]["affinity"] == affinity


def test_pod_values_cannot_replace_or_remove_the_charts_own(helm: Path, tmp_path: Path) -> None:
    common: dict[str, Any] = {"settings": {"A": "b"}, "secrets": {"credentials": {"C": "d"}}}
    labels = {"app.kubernetes.io/name": "shop", "unset": None}
    made = render(
        helm,
        tmp_path,
        podLabels=labels,
        podAnnotations={"checksum/settings": "fixed", "checksum/credentials": ""},
        nodeSelector={"unset": None},
        affinity={"podAntiAffinity": {_REQUIRED: []}, "nodeAffinity": None},
        workers={"program": "shop.py", "podLabels": labels, "tolerations": None},
        **common,
    )
    assert made == render(helm, tmp_path, workers={"program": "shop.py"}, **common)


def test_scale_down_job_can_run_alongside_the_nodes(helm: Path, tmp_path: Path) -> None:
    values = pod_values("nodes")
    installed = render(helm, tmp_path, replicas=4, **values)["StatefulSet", "perdure"]
    values["tolerations"].append(_TOLERATION)
    with serve_stateful_set(installed, "shop", tmp_path / "kubeconfig", _KEY):
        made = render(helm, tmp_path, *_LIVE_UPGRADE, replicas=3, **values)
    job = made["Job", "perdure-scale-down"]["spec"]["template"]
    for name in ("nodeSelector", "tolerations", "priorityClassName"):
        assert job["spec"][name] == values[name]
    assert not job["spec"].keys() & {"affinity", "volumes"}
    labels = {"app.kubernetes.io/name": "perdure-scale-down", "perdure-admin": "allowed"}
    assert job["metadata"] == {"labels": labels}


def test_worker_variables_can_be_a_map_or_a_list(helm: Path, tmp_path: Path) -> None:
    password = {"name": "PASSWORD", **_FROM_SECRET}
    url = {"name": "DATABASE_URL", "value": "postgres://shop:$(PASSWORD)@db"}
    for env, expected in (
        ({"PASSWORD": _FROM_SECRET, "DATABASE_URL": url["value"]}, [url, password]),
        ([password, url, {"name": "EMPTY"}], [password, url, {"name": "EMPTY", "value": ""}]),
    ):
        made = render(helm, tmp_path, workers={"program": "shop.py", "env": env})
        assert workers_of(made)["spec"]["containers"][0]["env"] == expected


def test_cloud_credentials_reach_the_nodes(helm: Path, tmp_path: Path) -> None:
    credentials = {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps({"private_key": "a\nb"}, indent=2)}
    account = {"AZURE_STORAGE_ACCOUNT_NAME": "shop"}
    made = render(helm, tmp_path, settings=account, secrets={"credentials": credentials})
    assert read_secret(made, "perdure-credentials") == credentials
    assert made["ConfigMap", "perdure-settings"]["data"] == account
    assert made["NetworkPolicy", "perdure"]["spec"]["policyTypes"] == ["Ingress"]


def list_unknown_keys(notes: str) -> list[str]:
    return [line.strip() for line in notes.partition("have no effect")[2].splitlines()[2:]]


def test_notes_list_unknown_keys(helm: Path, tmp_path: Path) -> None:
    values = {
        "x-anchors": {"cpu": 1},
        "image": {"pullPolicy": "Always"},
        "ingress": {"enabled": False},
        "secrets": {"existing": "shop"},
        "serviceAccount": {"automount": True},
        "storage": {"accessMode": "ReadWriteOnce"},
        "workers": {"program": "shop.py", "image": {"name": "shop"}},
    }
    _, notes = dry_run(helm, tmp_path, values, "install")
    assert list_unknown_keys(notes) == [
        *("image.pullPolicy", "ingress.enabled", "secrets.existing", "serviceAccount.automount"),
        *("storage.accessMode", "workers.image.name", "x-anchors"),
    ]


def test_notes_list_no_key_that_has_a_purpose(helm: Path, tmp_path: Path) -> None:
    workers = yaml.safe_load(_EARLIER_RELEASE.read_text())["values"]["workers"]
    workers |= {"image": {"repository": "shop", "tag": 7}, "graceSeconds": 5, "resources": {}}
    values = {
        **pod_values("nodes"),
        "workers": workers | pod_values("workers"),
        "replicas": 3,
        "snapshots": {"destination": "gs://bucket"},
        "settings": {"snapshot": "text"},
        "secrets": {"credentials": {"KEY": "key"}},
        "serviceAccount": {"annotations": {"role": "a"}},
        "global": {"region": "eu"},
        "enabled": True,
        "persistence": None,
    }
    assert "WARNING" not in dry_run(helm, tmp_path, values, "install")[1]


@pytest.mark.parametrize("option", ["--reuse-values", "--reset-then-reuse-values"])
def test_earlier_release_is_upgraded_despite_mistaken_keys(helm, tmp_path, option) -> None:
    earlier = yaml.safe_load(_EARLIER_RELEASE.read_text())
    mistakes = {"replicaCount": 5, "storage": {"storageClass": "fast"}, "debug": True}
    chart = {"metadata": {"name": "perdure", "version": "0.10.0"}, "values": earlier["defaults"]}
    release = {"name": "perdure", "namespace": "shop", "version": 1, "info": {"status": "deployed"}}
    release |= {"chart": chart, "config": earlier["values"] | mistakes}
    (tmp_path / "releases.json").write_text(json.dumps([release]))
    text, notes = dry_run(helm, tmp_path, {"workers": {"count": 2}}, "upgrade", option)
    made = parse(text)
    assert made["Deployment", "perdure-workers"] == earlier["workers"]
    assert template_of(made)["metadata"] == earlier["node_metadata"]
    assert list_unknown_keys(notes) == [
        "debug",
        "replicaCount (use replicas)",
        "storage.storageClass (use storage.class)",
        "workers.count",
    ]


def test_chart_works_as_a_subchart(helm: Path, tmp_path: Path) -> None:
    parent = tmp_path / "shop"
    shutil.copytree(CHART, parent / "charts" / "perdure")
    (parent / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    own = pod_values("nodes")
    values = {"replicaCount": 2, "global": {"region": "eu"}, "perdure": {"enabled": True, **own}}
    made = parse(run_helm(helm, tmp_path, values, "template", chart=parent))
    assert made == render(helm, tmp_path, **own)
