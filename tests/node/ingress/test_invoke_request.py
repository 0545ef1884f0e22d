"""The Invoke command of a request: forwarded headers, derived ids, and the order of the checks."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.ingress.services import DEPLOYMENT, make_registry

from perdure.access.recorded_headers import RecordedHeaders
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import BadRequest, MethodNotAllowed, PerdureError
from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.ids import partition_key_of
from perdure.core.limits import KEY_BYTES_MAX
from perdure.engine.commands.commands import Invoke
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.node.ingress.invoke_request import make_invoke
from perdure.node.ingress.routes import Call
from perdure.node.registry.catalogue import Catalogue, Defaults, Route
from perdure.node.registry.model import Registry
from perdure.proto import service_pb2 as pb
from perdure.web.codec_interface import Headers

NOW_MS = 1_700_000_000_123
DAY_MS = 86_400_000
REGISTRY = make_registry("http://127.0.0.1:9/")
CATALOGUE = Catalogue(REGISTRY, Defaults())


class FixedClock:
    """Returns the same time always."""

    def now_ms(self) -> int:
        return NOW_MS

    def monotonic(self) -> float:
        return 0.0


class FakeRequest(msgspec.Struct, frozen=True):
    """A request as a client sends it."""

    method: str = "POST"
    target: str = "/Greeter/greet"
    headers: Headers = msgspec.field(
        default_factory=lambda: [(b"content-type", b"application/json")]
    )
    body: bytes = b'"Ada"'

    def with_headers(self, *headers: tuple[bytes, bytes]) -> "FakeRequest":
        return replace(self, headers=[*self.headers, *headers])


GREET = Call("Greeter", "greet", None, False)
ADD = Call("Counter", "add", "k", False)
RUN = Call("Flow", "run", "w", False)
STATUS = Call("Flow", "status", "w", False)


def invoke(call: Call, sent: FakeRequest, *excluded: str) -> Invoke:
    recorded = RecordedHeaders(excluded)
    return make_invoke(call, route(call), sent, recorded, FixedClock(), SystemEntropy())


def route(call: Call) -> Route | None:
    return CATALOGUE.latest(call.service, call.handler)


def forwarded(command: Invoke) -> list[tuple[str, str]]:
    message = pb.InputCommandMessage.FromString(command.input)
    return [(header.key, header.value) for header in message.headers]


def test_plain_call() -> None:
    command = invoke(GREET, FakeRequest())
    assert command.target == Target("Greeter", "greet", None, HandlerKind.SERVICE)
    assert command.source == Source(SourceKind.INGRESS)
    assert command.sink is None
    assert command.execute_at_ms == 0
    assert command.idempotency_key is None
    assert (command.completion_retention_ms, command.journal_retention_ms) == (DAY_MS, DAY_MS)
    message = pb.InputCommandMessage.FromString(command.input)
    assert message.value.content == b'"Ada"'
    assert invoke(GREET, FakeRequest()).id != command.id


def test_empty_body_is_a_value() -> None:
    command = invoke(Call("Greeter", "silent", None, False), FakeRequest(headers=[], body=b""))
    assert pb.InputCommandMessage.FromString(command.input).HasField("value")


def test_excluded_headers_are_checked_but_not_recorded() -> None:
    sent = FakeRequest().with_headers((b"cookie", b"a=1"), (b"x-b", b"1"), (b"cookie", b"b=2"))
    names = [name for name, _ in forwarded(invoke(GREET, sent, "cookie", "content-type"))]
    assert names == ["x-restate-ingress-path", "x-b"]
    wrong = FakeRequest(headers=[(b"content-type", b"text/plain")])
    with pytest.raises(BadRequest, match="accepts application/json"):
        invoke(GREET, wrong, "content-type")


def test_headers_are_forwarded_in_order() -> None:
    sent = FakeRequest(target="//Greeter/greet/?a=b%20c").with_headers(
        (b"host", b"h"),
        (b"x-b", b"1"),
        (b"connection", b"close"),
        (b"x-a", b"2\tand 3"),
        (b"idempotency-key", b"k"),
        (b"x-b", b"again"),
        (b"idempotency-expires", b"never"),
        (b"x-restate-ingress-path", b"/not/ours/to/believe"),
        (b"x-restate-anything", b"1"),
        (b"x-perdure-planned-at", b"2026-01-01T00:00:00Z"),
        (b"x-perdure-schedule", b"nightly"),
        (b"x-restatement", b"1"),
        (b"authorization", b"Bearer t"),
        (b"content-length", b"5"),
    )
    assert forwarded(invoke(GREET, sent)) == [
        ("x-restate-ingress-path", "/Greeter/greet?a=b%20c"),
        ("content-type", "application/json"),
        ("x-b", "1, again"),
        ("x-a", "2\tand 3"),
        ("x-restatement", "1"),
        ("authorization", "Bearer t"),
        ("content-length", "5"),
    ]


def test_text_beyond_ascii_is_forwarded() -> None:
    city = "São Paulo"
    sent = FakeRequest(target="/Greeter/greet?city=São".encode().decode("latin-1")).with_headers(
        (b"cf-ipcity", city.encode()),
        (b"x-latin", city.encode("latin-1")),
        (b"idempotency-key", city.encode()),
    )
    command = invoke(GREET, sent)
    headers = dict(forwarded(command))
    assert headers["cf-ipcity"] == headers["x-latin"] == city
    assert headers["x-restate-ingress-path"] == "/Greeter/greet?city=São"
    assert command.id == idempotent_invocation_id("Greeter", None, "greet", city)


@pytest.mark.parametrize(
    ("call", "key"), [(GREET, None), (ADD, "k"), (STATUS, "w"), (replace(ADD, key=""), "")]
)
@pytest.mark.parametrize("idempotency_key", ["k1", "", "with blanks"])
def test_id_from_the_idempotency_key(call: Call, key: str | None, idempotency_key: str) -> None:
    command = invoke(
        call, FakeRequest().with_headers((b"idempotency-key", idempotency_key.encode()))
    )
    wanted = idempotent_invocation_id(call.service, key, call.handler, idempotency_key)
    assert command.id == wanted
    assert command.idempotency_key == idempotency_key


def test_id_from_the_workflow_key() -> None:
    assert invoke(RUN, FakeRequest()).id == workflow_invocation_id("Flow", "w")
    assert invoke(STATUS, FakeRequest()).id != workflow_invocation_id("Flow", "w")
    same_key = partition_key_of(invoke(STATUS, FakeRequest()).id)
    assert same_key == partition_key_of(invoke(RUN, FakeRequest()).id)


def test_delay_sets_the_time() -> None:
    send = replace(GREET, is_send=True)
    at = invoke(send, FakeRequest(target="/Greeter/greet/send?Delay=1+sec&delay=2s")).execute_at_ms
    assert at == NOW_MS + 1_000
    assert invoke(send, FakeRequest(target="/Greeter/greet/send?delay=0s")).execute_at_ms == NOW_MS
    assert invoke(send, FakeRequest(target="/Greeter/greet/send?x=1")).execute_at_ms == 0


def test_retention_comes_from_the_route() -> None:
    kept = invoke(Call("Greeter", "kept", None, False), FakeRequest())
    assert (kept.completion_retention_ms, kept.journal_retention_ms) == (60_000, 60_000)
    sent = FakeRequest().with_headers((b"idempotency-key", b"k"))
    kept = invoke(Call("Greeter", "kept", None, False), sent)
    assert (kept.completion_retention_ms, kept.journal_retention_ms) == (90_000, 60_000)


BAD = FakeRequest(
    method="PUT",
    target="/x?delay=foo&limit-key=a/b/c",
    headers=[(b"idempotency-key", b"k"), (b"content-type", b"text/plain")],
)


def test_order_of_the_checks() -> None:
    """Each step corrects the fault of the last error; then the next check fails."""
    sent, call = BAD, Call("Flow", "hidden", "w", False, "bad scope")

    def refusal() -> PerdureError:
        with pytest.raises(PerdureError) as caught:
            invoke(call, sent)
        return caught.value

    assert "private" in refusal().message
    call = replace(call, handler="run")
    assert "idempotency-key" in refusal().message
    call = replace(call, handler="status")
    assert "bad scope" in refusal().message
    call = replace(call, scope=None)
    assert isinstance(refusal(), MethodNotAllowed)
    sent = replace(sent, method="GET")
    assert "application/json" in refusal().message
    sent = replace(sent, headers=[(b"content-type", b"application/json"), sent.headers[0]])
    assert "delay 'foo'" in refusal().message
    sent = replace(sent, target="/x?delay=1s&limit-key=a/b/c")
    assert "limit key 'a/b/c'" in refusal().message
    sent = replace(sent, target="/x?delay=1s&LIMIT-KEY=a/b")
    assert "needs a scope" in refusal().message
    sent = replace(sent, target="/x?delay=1s&limit-key=")
    assert "a call waits" in refusal().message
    sent = replace(sent, target="/x")
    assert invoke(call, sent).idempotency_key == "k"


@pytest.mark.parametrize("unit", ["k", "é", "\U0001f600"])
def test_long_keys_are_refused(unit: str) -> None:
    longest = unit * (KEY_BYTES_MAX // len(unit.encode()))
    sent = FakeRequest().with_headers((b"idempotency-key", b"i" * KEY_BYTES_MAX))
    assert invoke(replace(ADD, key=longest), sent).target.key == longest
    with pytest.raises(BadRequest, match=f"object key is .* limit is {KEY_BYTES_MAX}"):
        invoke(replace(ADD, key=longest + unit), sent)
    sent = FakeRequest().with_headers((b"idempotency-key", b"i" * KEY_BYTES_MAX + b"i"))
    with pytest.raises(BadRequest, match="idempotency key is"):
        invoke(ADD, sent)


def test_limit_key_header_overrides_the_query() -> None:
    sent = FakeRequest(target="/Greeter/greet?limit-key=a").with_headers(
        (b"x-restate-limit-key", b"")
    )
    assert invoke(GREET, sent).idempotency_key is None
    with pytest.raises(BadRequest):
        invoke(GREET, FakeRequest(target="/Greeter/greet?limit-key=a"))


def test_unsupported_protocol_version_is_refused() -> None:
    deployment = msgspec.structs.replace(
        REGISTRY.deployments[DEPLOYMENT], protocol_version_min=1, protocol_version_max=4
    )
    old = Catalogue(Registry({DEPLOYMENT: deployment}, REGISTRY.latest), Defaults())
    with pytest.raises(BadRequest, match="no longer supported"):
        make_invoke(
            GREET,
            old.latest("Greeter", "greet"),
            FakeRequest(),
            RecordedHeaders(),
            FixedClock(),
            SystemEntropy(),
        )
