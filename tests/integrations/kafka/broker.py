"""A real Kafka broker for tests: a single Java process, with jars from Maven."""

import base64
import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from tests.support.polling import wait_for
from tests.support.ports import free_port

_FOLDER = Path(__file__).parent
_JARS = _FOLDER.parents[2] / "build" / "kafka"
_PROPERTIES = """\
process.roles=broker,controller
node.id=1
log.dirs={data}
controller.quorum.bootstrap.servers=127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
auto.create.topics.enable=false
log.retention.check.interval.ms=500
log.initial.task.delay.ms=500
"""


def find_jars() -> Path:
    """Returns the folder with the broker's jars, which Maven downloads once."""
    for tool in ("java", "mvn"):
        if shutil.which(tool) is None:
            pytest.skip(f"a Kafka broker needs Java 17 and Maven, and {tool} is not installed")
    _JARS.mkdir(parents=True, exist_ok=True)
    with (_JARS / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # each pytest worker may need the jars at the same time
        if not (done := _JARS / "done").exists():
            _download_jars()
            done.touch()
    return _JARS / "lib"


def _download_jars() -> None:
    shutil.copy(_FOLDER / "pom.xml", _JARS)
    command = ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=lib"]
    made = subprocess.run(command, cwd=_JARS, capture_output=True, text=True, check=False)
    if made.returncode:
        pytest.skip(f"Maven can't download Kafka's jars: {made.stdout[-500:]}")


class KafkaBroker:
    """A broker that can be stopped and started again. Each test has its own topics."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._class_path = f"{find_jars()}/*"
        self.port, controller = free_port(), free_port()
        self.address = f"127.0.0.1:{self.port}"
        self._properties = folder / "server.properties"
        self._properties.write_text(
            _PROPERTIES.format(data=folder / "data", port=self.port, controller=controller)
        )
        random = b"\0" + os.urandom(15)  # an id with "-" in front would be an option
        id = base64.urlsafe_b64encode(random).decode().rstrip("=")
        tool = "kafka.tools.StorageTool", "format", "--standalone", "-t", id, "-c"
        command = ["java", "-cp", self._class_path, *tool, str(self._properties)]
        subprocess.run(command, check=True, capture_output=True)
        self._process: subprocess.Popen[bytes] | None = None
        self.start()
        self.admin = AdminClient({"bootstrap.servers": self.address, "log_level": 0})
        # Without idempotence, a first record that is sent again would come after the others.
        settings = {"linger.ms": 0, "log_level": 0, "enable.idempotence": True}
        self.producer = Producer({"bootstrap.servers": self.address, **settings})

    def start(self) -> None:
        """Starts the process, and waits until it answers."""
        options = "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"
        with (self._folder / "output").open("ab") as output:
            self._process = subprocess.Popen(
                ["java", *options, "-cp", self._class_path, "kafka.Kafka", str(self._properties)],
                stdout=output,
                stderr=output,
            )
        admin = AdminClient({"bootstrap.servers": self.address, "log_level": 0})

        def responds() -> bool:
            assert self._process.poll() is None, (self._folder / "output").read_text()[-2000:]
            try:
                admin.list_topics(timeout=1)
            except KafkaException:
                return False
            return True

        wait_for(responds)

    def stop(self) -> None:
        """Ends the process. Its data stay."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait()

    def create_topic(self, name: str, partition_count: int = 1, **config: str) -> None:
        settings = {key.replace("_", "."): value for key, value in config.items()}
        topic = NewTopic(name, partition_count, 1, config=settings)
        self.admin.create_topics([topic])[name].result()

    def delete_topic(self, name: str) -> None:
        self.admin.delete_topics([name])[name].result()

    def send(self, topic: str, *records: tuple[str | None, str | None]) -> None:
        """Appends records, each a key and a value."""
        for key, value in records:
            self.producer.produce(topic, value, key)
        self.producer.flush()
