"""Whether a run may hide a saga depends on what the partitions of all nodes have learned."""

import asyncio

import pytest
from tests.admin.api.remote_partitions import node
from tests.node.registry.builders import make_service

from perdure.admin.api.reruns.safety.descendants import Survey
from perdure.admin.api.reruns.safety.unreported_sagas import may_hide_saga, read_saga_handlers
from perdure.core.errors import PartitionUnavailable
from perdure.engine.tables.saga_handlers import handler_digest
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.model import Deployment, Options, Registry

SERVICE, HANDLER = make_service(Options(), Options())
NAME = f"{SERVICE.name}/{HANDLER.name}"
OWN_SDK, OTHER_SDK = "perdure-sdk-python/0.9.0", "restate-sdk-python/0.9.0"


def make_catalogue(sdk):
    services = {SERVICE.name: SERVICE}
    deployment = Deployment("dp", "http://127.0.0.1:1/", "HTTP/2.0", True, 5, 7, 0, services, sdk)
    return Catalogue(Registry({"dp": deployment}, {SERVICE.name: "dp"}), Defaults())


@pytest.mark.parametrize(
    ("sdk", "learned", "may_hide"),
    [
        (OWN_SDK, NAME, True),
        (OWN_SDK, "OtherProgram/pay", False),
        (OWN_SDK, None, True),
        (OTHER_SDK, None, False),
    ],
)
def test_another_partition_has_learned_a_handler_or_is_unavailable(sdk, learned, may_hide):
    def answer(request):
        if request.partition != 2:
            return {"digests": []}
        if learned is None:
            raise PartitionUnavailable("it has no leader")
        return {"digests": [handler_digest(learned)]}

    known = asyncio.run(read_saga_handlers(node(answer), {}))
    work = Survey(unreported={NAME}, lost_failures={NAME})
    assert may_hide_saga(work, known, make_catalogue(sdk)) == may_hide


@pytest.mark.parametrize(
    ("sdk", "hides"), [("perdure-sdk-python/0.8.0", True), (OWN_SDK, False), (OTHER_SDK, False)]
)
def test_only_an_older_sdk_opens_sagas_without_reporting_them(sdk, hides):
    assert make_catalogue(sdk).latest(SERVICE.name, HANDLER.name).hides_sagas == hides
