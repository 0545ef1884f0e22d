"""What both families of seeds share: the bucket, the settings and a deterministic process."""

import random
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import lmdb
from tests.simulation.harness.backup.destination import Destination
from tests.simulation.harness.product.manifests import cached_schemas

from perdure.core import entropy
from perdure.embed import embedded_node
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config, SnapshotsConfig, WorkerConfig
from perdure.node.snapshots.continuous import backup_queue
from perdure.node.snapshots.continuous.backup_queue import BackupQueue
from perdure.node.snapshots.formats import log_tail
from perdure.node.snapshots.restore import log_replay
from perdure.storage import disk


class World:
    def __init__(self, seed: int, folder: Path) -> None:
        dice = self.dice = random.Random(seed)
        keys = [dice.randbytes(32)] if dice.random() < 0.3 else []
        (folder / "keys").write_bytes(b"".join(map(b64encode, keys)))
        self.destination = Destination(keys)
        self.destination.arrival_chance = dice.choice((0.2, 0.02, 0.005))
        self.happened = Counter[str]()
        self.time = 0.0
        self._numbers = count()
        self._config = Config(
            base_dir=folder / "disk",
            node_name="node",
            worker=WorkerConfig(partition_count=dice.choice((2, 2, 3))),
            invoker=InvokerConfig(background_check=False),  # it needs real processes
            snapshots=SnapshotsConfig(
                destination="s3://simulated/backup",  # A register holds it, so it must not vary.
                key_file=folder / "keys" if keys else None,
                interval_ms=dice.choice((10_000, 900_000, 900_000, None)),
                records=dice.choice((40, 100_000)),
                retain=dice.choice((1, 2, 2, 3)),
            ),
        )

    def new_name(self, kind: str) -> str:
        return f"{kind}-{next(self._numbers)}"

    def deliver_late_writes(self) -> None:
        self.destination.deliver_orphans()
        while waiting := self.destination.bucket.waiting:
            waiting.pop()()

    @contextmanager
    def _simulated(self) -> Iterator[None]:
        dice, resume = self.dice, BackupQueue.resume
        size, waiting = dice.choice(((1 << 23, 1 << 26), (1500, 1 << 26), (1500, 8_000)))

        def count_resumption(*arguments: Any) -> None:
            self.happened["chains resumed"] += 1
            resume(*arguments)

        with (
            patch.multiple(
                backup_queue, INCREMENT_BYTES=size, INCREMENTS_WAITING_BYTES_MAX=waiting
            ),
            patch.object(log_replay, "REPLAY_FLUSH_BYTES", dice.choice((20_000, 1 << 23))),
            patch.object(log_tail, "start_thread", lambda _, job: job()),
            patch.object(entropy, "os", SimpleNamespace(urandom=dice.randbytes)),
            patch.object(entropy.SystemEntropy, "_pool", iter([])),
            patch.object(embedded_node, "_NUMBERS", count(1)),
            patch.dict(embedded_node.local_servers),
            # A killed process loses nothing that it has written, so syncs would only cost time.
            patch.object(disk, "sync_descriptor", lambda *_, **__: None),
            patch.object(lmdb, "open", partial(lmdb.open, sync=False)),
            patch.object(BackupQueue, "resume", count_resumption),
            cached_schemas(),
        ):
            yield
