"""A cluster of server processes that keeps its metadata in etcd."""

from pathlib import Path

from tests.cluster.metadata.backends import EtcdServer
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster

_PASSWORD = "correct horse"


class EtcdCluster:
    """An etcd that requires a password, and nodes that use it."""

    def __init__(self, folder: Path) -> None:
        self.etcd = EtcdServer(folder)
        self.etcd.start()
        self.etcd.require_password("perdure", _PASSWORD, "mine/")
        password = folder / "password"
        password.write_text(f"{_PASSWORD}\n")
        self.settings = {
            "PERDURE_ETCD__ENDPOINTS": self.etcd.endpoint,
            "PERDURE_ETCD__PREFIX": "mine/",
            "PERDURE_ETCD__USER": "perdure",
            "PERDURE_ETCD__PASSWORD_FILE": str(password),
            "PERDURE_CLUSTER__MEMBERS": "none",
        }
        self.servers = Cluster(folder, self.settings)

    def close(self) -> None:
        for node in self.servers.nodes:
            ManagedProcess.close(node)
        self.etcd.stop()
