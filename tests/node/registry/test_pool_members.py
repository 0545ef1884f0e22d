"""Which shared pools calls enter: memberships, metadata of handlers, names from templates."""

import pytest
from tests.node.registry.builders import member

from perdure.core.errors import BadRequest
from perdure.engine.pools.scopes import ScopeError
from perdure.engine.tables.invocations import FlowControl, HandlerKind
from perdure.engine.tables.ruleset import Membership
from perdure.node.registry.memberships import put_membership
from perdure.node.registry.model import (
    Deployment,
    Handler,
    InputRules,
    OutputRules,
    Registry,
    Service,
    ServiceType,
    declaring,
)
from perdure.node.registry.pool_members import METADATA, check_declared, pools_in_effect
from perdure.node.ruleset.register import Ruleset
from perdure.proto.templates import TemplateValues


def registry(pool: str = "") -> Registry:
    metadata = {"perdure.pool": pool} if pool else {}
    handlers = {
        name: Handler(
            name=name,
            kind=HandlerKind.SERVICE,
            input=InputRules(),
            output=OutputRules(),
            metadata=metadata if name == "run" else {},
        )
        for name in ("run", "stop")
    }
    service = Service(name="Agent", type=ServiceType.SERVICE, revision=1, handlers=handlers)
    deployment = Deployment(
        id="dp_1",
        uri="http://127.0.0.1:9080",
        http_version=None,
        is_bidirectional=True,
        protocol_version_min=5,
        protocol_version_max=7,
        created_at_ms=0,
        services={"Agent": service},
    )
    return Registry(deployments={"dp_1": deployment}, latest={"Agent": "dp_1"})


def ruleset(*memberships: Membership) -> Ruleset:
    found = Ruleset()
    for each in memberships:
        found = put_membership(found, each, 1)
    return found


def test_handlers_without_pools_have_none() -> None:
    assert pools_in_effect(registry(), Ruleset()) == {}
    assert pools_in_effect(registry(), ruleset(member("Other/*", "@a"))) == {}


def test_calls_enter_pools_by_rank() -> None:
    found = pools_in_effect(
        registry("@code/{key}"),
        ruleset(
            member("*", "@all/{service}", rank=90, urgency=5),
            member("Agent/*", "@openai/{header:x-tenant}", urgency=1),
        ),
    )
    assert found.keys() == {"Agent/run", "Agent/stop"}
    values = TemplateValues(service="Agent", key="k 1", headers={"x-tenant": "acme"})
    flow = found["Agent/run"].enter(FlowControl("s", "a"), values)
    assert (flow.scope, flow.limit_key, flow.priority) == ("s", "a", 1)
    code, openai, everything = flow.pools
    assert code.startswith("@code/h.") and len(code) < 45, "no name has a space, so it is hashed"
    assert (openai, everything) == ("@openai/acme", "@all/Agent")
    assert found["Agent/stop"].enter(None, values).pools == ("@openai/acme", "@all/Agent")


def test_exact_pattern_and_ruleset_go_first() -> None:
    found = pools_in_effect(
        registry("@a/code"),
        ruleset(
            member("*", "@a/all"), member("Agent/*", "@a/agent"), member("Agent/stop", "@a/stop")
        ),
    )
    pools = {name: each.enter(None, TemplateValues()).pools for name, each in found.items()}
    assert pools == {"Agent/run": ("@a/agent",), "Agent/stop": ("@a/stop",)}
    disabled = ruleset(member("Agent/run", "@a", disabled=True))
    assert pools_in_effect(registry("@a/code"), disabled) == {}, "the rules overrides the code"


def test_caller_chooses_the_urgency_unless_it_is_fixed() -> None:
    pools = pools_in_effect(registry("@a"), Ruleset())["Agent/run"]
    assert pools.enter(None, TemplateValues()).priority == 3
    asked = TemplateValues(headers={"x-perdure-urgency": "0"})
    assert pools.enter(None, asked).priority == 0
    with pytest.raises(ScopeError, match="urgency '9'"):
        pools.enter(None, TemplateValues(headers={"x-perdure-urgency": "9"}))


def test_invalid_metadata_and_more_than_three_pools_are_left_out() -> None:
    assert pools_in_effect(registry("openai @b//"), Ruleset()) == {}
    pools = pools_in_effect(registry("@d @c @b @a"), Ruleset())["Agent/run"]
    assert pools.enter(None, TemplateValues()).pools == ("@a", "@b", "@c")


@pytest.mark.parametrize("declared", ["ai", "@ai/{tenant}", "@a @b @c @d", "@a/b/c/d"])
def test_invalid_metadata_is_refused_at_registration(declared: str) -> None:
    with pytest.raises(BadRequest, match=r"perdure\.pool of Agent/run"):
        check_declared(registry(declared).deployments["dp_1"].services.values())
    for valid in ("", "@ai/{header:x-tenant} @all/{service}"):
        check_declared(registry(valid).deployments["dp_1"].services.values())


def test_handlers_that_name_pools_are_found() -> None:
    assert declaring(registry("@a").deployments["dp_1"].services.values(), METADATA) == {
        "Agent/run"
    }
    assert not declaring(registry().deployments["dp_1"].services.values(), METADATA)


@pytest.mark.parametrize("common", [(), ("@all",)])
def test_key_adds_its_own_pools(common: tuple[str, ...]) -> None:
    declared = registry(" ".join(common))
    service = declared.deployments["dp_1"].services["Agent"]
    metadata = service.handlers["run"].metadata
    metadata["perdure.pool:a:b"] = "@own"
    pools = pools_in_effect(declared, Ruleset())["Agent/run"]
    assert pools.enter(None, TemplateValues(key="a:b")).pools == (*common, "@own")
    other = pools.enter(None, TemplateValues(key="a"))
    assert other.pools == common if common else other is None
    metadata["perdure.pool:c"] = "invalid"
    with pytest.raises(BadRequest, match="pool:c of Agent/run"):
        check_declared([service])
