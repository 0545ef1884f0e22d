"""Lets a surviving node take part in recovering the metadata quorum.

The coordinator is in ``quorum_recovery.py``. A node serves recovery requests whether it is running
or still waiting for the metadata.

API keys can't be checked without the metadata, so the coordinator authenticates with the cluster
secret. This grants no extra access, because the secret already allows editing any register.
"""

import asyncio

import msgspec

from perdure.access.audit import PENDING_FILE, AuditedRequest
from perdure.cluster.control.presence import check_silent
from perdure.cluster.metadata.raft.member_storage import encode_backup
from perdure.cluster.metadata.raft.stored_registers import read_stored_copy
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.entropy import Entropy
from perdure.core.errors import MembershipRefused
from perdure.core.task_supervisor import RestartRequested, Supervisor
from perdure.node.bootstrap.metadata_quorum import MetadataMember
from perdure.node.bootstrap.recovery_messages import AdoptQuorum, GetSurvey, QuorumAdopted, Survey
from perdure.storage.data_directory import read_marker
from perdure.storage.disk import Disk


class RecoveryServer:
    """Serves ``perdure cluster recover`` on a surviving node.

    A ``GetSurvey`` request fetches the node's copy of the metadata. An ``AdoptQuorum`` request
    restarts the node with a new metadata quorum.
    """

    def __init__(
        self, member: MetadataMember, disk: Disk, entropy: Entropy, supervisor: Supervisor
    ) -> None:
        self._member = member
        self._disk = disk
        self._entropy = entropy
        self._supervisor = supervisor
        self._responses = DeferredResponses()
        self._is_restarting = False

    def serve(self, transport: Transport) -> None:
        def on_survey(_: Peer, request: GetSurvey, respond: Respond) -> None:
            self._responses.start(self._survey(transport, request), respond)

        def on_adopt(_: Peer, request: AdoptQuorum, respond: Respond) -> None:
            self._responses.start(self._adopt(request), respond)

        transport.serve(GetSurvey, on_survey, guests=True)
        transport.serve(AdoptQuorum, on_adopt, guests=True)

    async def _survey(self, transport: Transport, request: GetSurvey) -> Survey:
        await check_silent(transport, request.absent)
        marker, quorums = read_marker(self._disk), self._member.quorums
        if marker is None:
            return Survey("", GUEST, "", quorums)
        identity = marker.fingerprint, NodeId(marker.node_id), marker.storage_uuid
        if (newest := self._member.newest_storage()) is None:
            return Survey(*identity, quorums)
        number, storage = newest
        copy = read_stored_copy(storage, self._entropy)
        registers = encode_backup(marker.fingerprint, copy.registers)
        return Survey(*identity, quorums, number, copy.term, copy.index, registers)

    async def _adopt(self, request: AdoptQuorum) -> QuorumAdopted:
        member, quorum = self._member, request.quorum
        if quorum is not None and quorum == member.quorums.current:
            return QuorumAdopted(self._is_restarting)
        if request.known != member.quorums:
            raise MembershipRefused(
                "the metadata voters have changed during the recovery: check that nobody else is "
                "recovering the cluster, then repeat the command"
            )
        member.withdraw()
        if quorum is None:
            return QuorumAdopted(False)
        lost = ",".join(request.lost)
        audited = AuditedRequest(
            caller=request.by, source="", operation="recover_metadata", subject=f"lost={lost}"
        )
        self._disk.replace(PENDING_FILE, msgspec.json.encode(audited))
        member.replace_quorum(quorum, request.base)
        self._is_restarting = True
        restart = RestartRequested(f"{request.by} is recovering the cluster without {lost}")
        asyncio.get_running_loop().call_soon(self._supervisor.fail, restart)
        return QuorumAdopted(True)
