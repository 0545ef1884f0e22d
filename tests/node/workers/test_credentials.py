"""A worker stays connected only while the credentials that it last presented are valid."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace
from tests.access.followed_issuer import Clock, followed, has_tried
from tests.access.oidc_issuer import AUDIENCE, SigningKey
from tests.access.sample_keys import OLD, SHOP, digest
from tests.simulation.harness.environment.loop import run as simulate
from tests.support.polling import until
from tests.web.loopback import run

from perdure.access.authenticator import Authenticator, compile_access
from perdure.access.evidence import Evidence
from perdure.access.identities import IdentityRules
from perdure.access.issuers import Issuers
from perdure.access.permissions import make_grant
from perdure.access.register import Access, ApiKey, AuthMode, Port, roll_key
from perdure.access.rules import Issuer, Rule
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import CredentialsRefused, NoRuleFits
from perdure.node.workers.connections import CONNECTED_CHECK_MS, ConnectedWorkers, WorkerInfo
from perdure.node.workers.credentials import WorkerCredentials
from perdure.web.codec_interface import RequestHead
from perdure.web.exchange import Exchange

WORKER = WorkerInfo(id="p", machine="m", pid=7, deployment="dp", caller="key/shop", since_ms=1)
SERVICE = make_grant("service")
KEYS = {"shop": ApiKey(digests=(digest(OLD, None),), grant=SERVICE, made_by="")}
CHECK_S = CONNECTED_CHECK_MS / 1000
DAY_MS = 86_400_000


class Ingress:
    """A closed port whose settings and clock a test can change."""

    def __init__(self, access, clock=None, issuers=None):
        self.clock = clock or Clock()
        self.gate = Authenticator(
            Port.INGRESS, AuthMode.CLOSED, lambda: self.table, self.clock, is_local=False
        )
        self.gate.identities = IdentityRules(issuers or Issuers(self.clock, SystemEntropy()))
        self.use(access)

    def use(self, access):
        self.table = compile_access(access)
        self.gate.identities.replace(access)

    def connect(self, request, *, is_relayed=False):
        caller = self.gate.admit(request)
        relayed = msgspec.json.decode(msgspec.json.encode(caller.evidence), type=Evidence)
        worker = replace(WORKER, caller=caller.name, evidence=relayed, is_relayed=is_relayed)
        credentials = WorkerCredentials(self.gate, worker, ["Shop"])
        credentials.check(None)
        return credentials


def presenting(secret="", certificate=None):
    details = {"ssl_object": SimpleNamespace(getpeercert=lambda: certificate)}
    headers = [(b"authorization", f"Bearer {secret}".encode())] if secret else []
    connection = SimpleNamespace(get_extra_info=details.get)
    return Exchange(connection, RequestHead(1, b"GET", b"/", headers, False))


def test_rotation_ends_only_the_workers_that_kept_the_old_secret():
    ingress = Ingress(Access(keys=KEYS))
    silent, renewed = ingress.connect(presenting(OLD)), ingress.connect(presenting(OLD))
    secret = replace(digest(SHOP, None), made_at_ms=ingress.clock.now_ms())
    ingress.use(roll_key(Access(keys=KEYS), "shop", secret, DAY_MS))
    silent.check(None)
    renewed.check(presenting(SHOP))
    ingress.clock.added_ms = DAY_MS
    renewed.check(None)
    with pytest.raises(CredentialsRefused):
        silent.check(None)


def test_new_key_with_the_same_name_does_not_keep_a_worker_connected():
    ingress = Ingress(Access(keys=KEYS))
    worker = ingress.connect(presenting(OLD))
    ingress.use(Access(keys={"shop": replace(KEYS["shop"], digests=(digest(SHOP, None),))}))
    with pytest.raises(CredentialsRefused):
        worker.check(None)


def test_worker_without_evidence_is_checked_by_name():
    ingress = Ingress(Access(keys=KEYS))
    worker = WorkerCredentials(ingress.gate, WORKER, ["Shop"])
    worker.check(None)
    ingress.use(Access())
    with pytest.raises(CredentialsRefused):
        worker.check(None)


def test_certificate_needs_its_rule_and_expires():
    certificate = {"subjectAltName": [("DNS", "shop")], "notAfter": "Jan  1 00:00:00 2100 GMT"}
    access = Access(certificates=(Rule({"dns": "shop"}, SERVICE),))
    ingress = Ingress(access)
    worker = ingress.connect(presenting(certificate=certificate))
    ingress.use(Access())
    with pytest.raises(NoRuleFits):
        worker.check(None)
    ingress.use(access)
    ingress.clock.added_ms = 100 * 365 * DAY_MS
    for request in (None, presenting(certificate=certificate)):
        with pytest.raises(CredentialsRefused, match="expired"):
            worker.check(request)


def test_relayed_worker_keeps_its_certificate_until_it_expires():
    certificate = {"subjectAltName": [("DNS", "shop")], "notAfter": "Jan  1 00:00:00 2100 GMT"}
    ingress = Ingress(Access(certificates=(Rule({"dns": "shop"}, SERVICE),)))
    worker = ingress.connect(presenting(certificate=certificate), is_relayed=True)
    worker.check(presenting())
    ingress.clock.added_ms = 100 * 365 * DAY_MS
    with pytest.raises(CredentialsRefused, match="expired"):
        worker.check(presenting())


def test_token_needs_its_issuer_and_signing_key_and_expires():
    async def work():
        clock = Clock()
        async with followed(clock) as (issuers, server):
            await until(has_tried(issuers))
            issuer = Issuer(url=server.url, audience=AUDIENCE, rules=(Rule({"job": "w"}, SERVICE),))
            ingress = Ingress(Access(issuers={"corp": issuer}), clock, issuers)
            token = server.token(job="w")
            worker = ingress.connect(presenting(token))
            with pytest.raises(CredentialsRefused, match="no longer publishes"):
                issuers.recheck(replace(issuers.identify(token).evidence, key_id="withdrawn"))
            unverifiable = server.token(SigningKey(key_id="next"), job="w")
            worker.check(presenting(unverifiable))
            clock.added_ms = DAY_MS // 2
            for request in (None, presenting(unverifiable)):
                with pytest.raises(CredentialsRefused, match="expired"):
                    worker.check(request)
            ingress.use(Access())
            with pytest.raises(CredentialsRefused, match="no longer trusted"):
                worker.check(None)

    run(work)


def connect_silently(workers, client, admit, *, has_capacity=True):
    connection = client.take.return_value = Mock(is_closed=False)
    connection.has_capacity.return_value, connection.is_retired.return_value = has_capacity, False
    workers.take(WORKER, Mock(), Mock(), admit)
    return connection


def refuse(request):
    raise CredentialsRefused("this token has expired")


def test_heartbeats_keep_a_blocked_worker_connected():
    async def work():
        client = Mock()
        workers = ConnectedWorkers(client, list, lambda _: None)
        connection = connect_silently(workers, client, refuse)
        for _ in range(100):
            workers.on_heartbeat("dp", "p")
            await asyncio.sleep(4)
        assert not connection.close.called
        await asyncio.sleep(120)
        assert connection.close.called

    simulate(0, lambda _: work())


def test_full_connection_is_checked_over_a_spare_one():
    async def work():
        client = Mock()
        workers = ConnectedWorkers(client, list, lambda _: None)
        full = connect_silently(workers, client, refuse, has_capacity=False)
        spare = connect_silently(workers, client, None)
        await asyncio.sleep(3 * CHECK_S)
        assert spare.open.called and not full.open.called
        assert full.close.called

    simulate(0, lambda _: work())
