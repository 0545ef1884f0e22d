"""A real Kubernetes in the lab, with one machine: its processes, images, volumes and objects."""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.support.polling import WaitTimeout, wait_for
from tests.system.containers.engine import DOCKER
from tests.system.containers.images import PYTHON
from tests.system.containers.lab import FOLDER, GROUP, LOGS, Missing, output, run, say, start
from tests.system.containers.packages import PROGRAMS, install_conda, prepare_go

STORAGE_CLASS = "fast-ssd"
ZONE = "lab-a"
_STATE = FOLDER / "kubernetes"
_CONFIG = _STATE / "admin.json"
_API = "https://127.0.0.1:6443"
_SERVICES = "10.96.0.0/16"
_PODS = "10.244.0.0/16"
_DNS = "10.97.0.10"
_PAUSE = "registry.example.com/pause:1"
"""The image of the process that holds a pod's namespaces."""
_CONTAINERD = "/run/containerd/containerd.sock"
_CONTAINERS = ("ctr", "--address", _CONTAINERD, "--namespace", "k8s.io")
_PACKAGES = ("etcd", "kubernetes-client", "kubernetes-node", "kubernetes-server")
_ROUTER = "github.com/cloudnativelabs/kube-router/v2/cmd/kube-router@v2.1.0"
_MACHINE = "lab"
_START_SECONDS = 180.0
_CLUSTER_PORTS = "5123:5199"  # includes the ports of additional engine processes
Manifest = dict[str, Any]


def start_kubernetes() -> None:
    """Starts Kubernetes, and waits until it can run pods.

    Raises:
        Missing: it doesn't start.
    """
    install_conda("kubernetes", *_PACKAGES, "coredns", "kubernetes-helm")
    prepare_go()
    say("starting Kubernetes")
    shutil.rmtree(_STATE, ignore_errors=True)
    _STATE.mkdir()
    os.environ["KUBECONFIG"] = str(_CONFIG)
    user = {"name": "admin", "user": {"token": "admin"}}
    server = {"server": _API, "insecure-skip-tls-verify": True}
    context = {"name": _MACHINE, "context": {"cluster": _MACHINE, "user": "admin"}}
    _write(
        _CONFIG,
        {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": _MACHINE, "cluster": server}],
            "users": [user],
            "contexts": [context],
            "current-context": _MACHINE,
        },
    )
    address = json.loads(output("ip", "-json", "-4", "address", "show", "tap0"))
    ip = address[0]["addr_info"][0]["local"]
    _keep_inside()
    try:
        _start_control_plane(ip)
        _start_machine(ip)
    except WaitTimeout as error:
        raise Missing(f"Kubernetes doesn't start on this machine: {error}, see {LOGS}") from error
    storage = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {
            "name": STORAGE_CLASS,
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        },
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    apply(storage, *(_volume(number) for number in range(60)))


def start_policies() -> None:
    """Starts what applies network policies. Go builds it, because no package has it."""
    say("building kube-router")
    run("go", "install", _ROUTER)
    start(
        "kube-router",
        *(
            PROGRAMS / "go" / "kube-router",
            f"--kubeconfig={_CONFIG}",
            f"--hostname-override={_MACHINE}",
        ),
        *("--run-firewall=true", "--run-router=false", "--run-service-proxy=false"),
        f"--service-cluster-ip-range={_SERVICES}",
    )


def kubectl(*arguments: str | Path) -> None:
    """Runs a command of the manual."""
    say(f"  kubectl {' '.join(map(str, arguments))}")
    run("kubectl", *arguments)


def apply(*manifests: Mapping[str, Any]) -> None:
    """Creates or changes objects."""
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests})
    done = subprocess.run(
        ["kubectl", "apply", "--filename", "-"], input=text, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def get(*arguments: str) -> Any:
    """Returns an object, or a list of objects."""
    return json.loads(output("kubectl", "get", "--output", "json", *arguments))


def load_images(*names: str) -> None:
    """Copies images from Docker to Kubernetes, as a registry would."""
    archive = FOLDER / "images.tar"
    run("docker", "save", "--output", archive, *names)
    run(*_CONTAINERS, "images", "import", archive)
    archive.unlink()


def kill_container(pod: str) -> None:
    """Kills the processes of a pod's container, as ``kill -9`` does."""
    signal_container(pod, "SIGKILL")


def signal_container(pod: str, signal: str) -> None:
    """Sends a signal to all processes of a pod's container."""
    run(*_CONTAINERS, "tasks", "kill", "--all", "--signal", signal, _find_container(pod))


def cut_off(pod: str) -> None:
    """Drops the packets between a pod's node and the other nodes, until the pod is replaced."""
    container = _find_container(pod)
    tasks = (line.split() for line in run(*_CONTAINERS, "tasks", "list").splitlines())
    (process,) = [task[1] for task in tasks if task[0] == container]
    rule = ("-i", "eth0", "-p", "tcp", "-m", "multiport", "--ports", _CLUSTER_PORTS, "-j", "DROP")
    run("nsenter", "--net", "--target", process, "iptables", "-A", "INPUT", *rule)


def reserve_machine(pool: str) -> None:
    """Labels and taints the machine, so that it accepts only new pods that tolerate this pool."""
    kubectl("label", "node", _MACHINE, f"pool={pool}", "--overwrite")
    kubectl("taint", "node", _MACHINE, f"pool={pool}:NoSchedule", "--overwrite")


def share_with_pods(url: str) -> str:
    """Returns the URL at which pods reach a server on the lab's loopback interface."""
    address = urlsplit(url)
    run("sysctl", "-qw", "net.ipv4.conf.all.route_localnet=1")
    rule = f"-d {_DNS} -p tcp --dport {address.port} -j DNAT --to-destination {address.netloc}"
    run("iptables", "-t", "nat", "-I", "PREROUTING", *rule.split())
    return f"http://{_DNS}:{address.port}"


def _find_container(pod: str) -> str:
    (status,) = get("pod", pod)["status"]["containerStatuses"]
    return str(status["containerID"]).removeprefix("containerd://")


def _keep_inside() -> None:
    """Rejects what would leave the lab for the address of a Service or pod.

    For a moment after a Service gets its first pod, its address isn't translated yet. A call would
    then take the way out, and reach whatever has this address outside.
    """
    for chain in ("OUTPUT", "FORWARD"):
        run("iptables", "-I", chain, "-o", "tap0", "-d", _SERVICES, "-j", "REJECT")
    run("ip", "route", "add", "unreachable", _PODS, "metric", "9999")  # while no bridge leads there


def _start_control_plane(ip: str) -> None:
    key, tokens = _STATE / "accounts.key", _STATE / "tokens"
    certificates = _STATE / "certificates"
    run("openssl", "genrsa", "-out", key, "2048")
    tokens.write_text("admin,admin,admin,system:masters\n")
    store = "http://127.0.0.1:2379"
    start(
        "etcd",
        *("etcd", f"--data-dir={_STATE / 'etcd'}", "--unsafe-no-fsync"),
        *(f"--listen-client-urls={store}", f"--advertise-client-urls={store}"),
    )
    start(
        "kube-apiserver",
        *("kube-apiserver", f"--etcd-servers={store}", f"--cert-dir={certificates}"),
        *(f"--advertise-address={ip}", f"--service-cluster-ip-range={_SERVICES}"),
        *(f"--token-auth-file={tokens}", "--authorization-mode=RBAC", "--allow-privileged"),
        "--service-account-issuer=https://kubernetes.default.svc",
        *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
        "--kubelet-preferred-address-types=InternalIP",
    )
    wait_for(lambda: output("kubectl", "get", "--raw=/readyz") == "ok", what="the API server")
    start(
        "kube-controller-manager",
        *("kube-controller-manager", f"--kubeconfig={_CONFIG}", "--leader-elect=false"),
        *(f"--service-account-private-key-file={key}", f"--cert-dir={certificates}"),
        "--use-service-account-credentials",  # the update policy recognises the controller by name
        f"--root-ca-file={certificates / 'apiserver.crt'}",
    )
    start("kube-scheduler", "kube-scheduler", f"--kubeconfig={_CONFIG}", "--leader-elect=false")


def _start_machine(ip: str) -> None:
    """Starts what each machine of a Kubernetes has, and DNS."""
    _write_container_settings()
    start("containerd", "containerd", f"--config={_STATE / 'containerd.toml'}")
    wait_for(lambda: Path(_CONTAINERD).exists(), what="containerd")
    DOCKER.build_from(_PAUSE, f'FROM {PYTHON}\nENTRYPOINT ["sleep", "infinity"]\n', _STATE)
    load_images(_PAUSE)
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{GROUP}",
        "failCgroupV1": False,
        "failSwapOn": False,
        "clusterDNS": [_DNS],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{_CONTAINERD}",
        "podLogsDir": str(LOGS / "pods"),
        "volumePluginDir": str(_STATE / "plugins"),
        "imageGCHighThresholdPercent": 100,  # an image that is deleted is gone for good
        "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1%"},
    }
    _write(_STATE / "kubelet.json", settings)
    start(
        "kubelet",
        *("kubelet", f"--config={_STATE / 'kubelet.json'}", f"--kubeconfig={_CONFIG}"),
        *(f"--root-dir={_STATE / 'kubelet'}", f"--cert-dir={_STATE / 'certificates'}"),
        *(f"--hostname-override={_MACHINE}", f"--node-ip={ip}"),
        f"--node-labels=topology.kubernetes.io/zone={ZONE}",
    )
    start(
        "kube-proxy",
        *("kube-proxy", f"--kubeconfig={_CONFIG}", f"--hostname-override={_MACHINE}"),
        *(f"--cluster-cidr={_PODS}", "--proxy-mode=iptables", "--conntrack-max-per-core=0"),
    )
    run("ip", "address", "add", f"{_DNS}/32", "dev", "lo")
    names = _STATE / "Corefile"
    names.write_text(
        f".:53 {{\n bind {_DNS}\n kubernetes cluster.local {{\n"
        f"  kubeconfig {_CONFIG} {_MACHINE}\n }}\n}}\n"
    )
    start("coredns", "coredns", "-conf", names)
    wait_for(_is_ready, what="a machine for pods", timeout=_START_SECONDS)


def _is_ready() -> bool:
    wait = ("kubectl", "wait", f"node/{_MACHINE}", "--for=condition=Ready", "--timeout=1s")
    return subprocess.run(wait, capture_output=True).returncode == 0


def _write_container_settings() -> None:
    """Writes the settings of containerd, and of the network that its containers have."""
    networks = _STATE / "networks"
    networks.mkdir()
    addresses = {
        "type": "host-local",
        "ranges": [[{"subnet": _PODS}]],
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    bridge = {
        "type": "bridge",
        "bridge": "pods",
        "isGateway": True,
        "ipMasq": True,
        "hairpinMode": True,
        "mtu": 1400,
        "ipam": addresses,
    }
    _write(
        networks / "10-pods.conflist",
        {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]},
    )
    # Without CAP_SYS_RESOURCE, root can't protect containers from the kernel's choice of victims.
    (_STATE / "containerd.toml").write_text(f"""\
version = 2
root = "{_STATE / "containerd"}"
[grpc]
address = "{_CONTAINERD}"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{_PAUSE}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{networks}"
""")


def _volume(number: int) -> Manifest:
    folder = _STATE / "volumes" / str(number)
    folder.mkdir(parents=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [_MACHINE]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"volume-{number}"},
        "spec": {
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": STORAGE_CLASS,
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }


def _write(path: Path, document: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(document))
