"""Roles, limits of grants, and what callers may do with them."""

import fnmatch
from random import Random

import pytest

from perdure.access.authenticator import check_permission
from perdure.access.caller import ANONYMOUS, Caller
from perdure.access.permissions import ROLE_PERMISSIONS, Permission, Role, make_grant
from perdure.core.errors import RightMissing

# The table of docs/security.md: c for call and so on, in the order of the rights.
TABLE = {
    Role.CALLER: "call complete",
    Role.COMPLETER: "complete",
    Role.VIEWER: "look",
    Role.SERVICE: "connect",
    Role.DEPLOYER: "look deploy connect",
    Role.OPERATOR: "call complete look read act edit run",
    Role.ADMIN: "call complete look read inspect act edit deploy connect run own",
}


def test_roles_have_the_rights_of_the_table() -> None:
    assert {role: set(rights.split()) for role, rights in TABLE.items()} == ROLE_PERMISSIONS


def test_anonymous_callers_of_open_ports_may_do_all_but_speak_for_others() -> None:
    assert ANONYMOUS.permissions == frozenset(Permission) - {Permission.SPEAK}


def test_grants_with_limits_reach_only_what_they_name() -> None:
    caller = Caller("key/shop", [make_grant("caller", services=["Checkout", "shop.*"])])
    assert caller.may(Permission.CALL, "Checkout", "pay")
    assert caller.may(Permission.CALL, "shop.Cart", "add", "ada")
    assert not caller.may(Permission.CALL, "checkout", "pay")
    assert not caller.may(Permission.CALL, "Checkout2", "pay")
    assert not caller.may(Permission.CALL)
    assert not caller.may(Permission.LOOK, "Checkout", "pay")


def test_grants_with_keys_reach_no_service_without_keys() -> None:
    caller = Caller("key/eu", [make_grant("caller", keys=["eu-"], handlers=["get*"])])
    assert caller.may(Permission.CALL, "Cart", "get", "eu-7")
    assert not caller.may(Permission.CALL, "Cart", "get", "us-7")
    assert not caller.may(Permission.CALL, "Cart", "get")
    assert not caller.may(Permission.CALL, "Cart", None, "eu-7")
    assert not caller.may(Permission.CALL, "Cart", "set", "eu-7")


def test_limited_grants_give_no_right_over_the_whole_cluster() -> None:
    caller = Caller("key/ops", [make_grant("admin", services=["Shop"])])
    assert caller.permissions == ROLE_PERMISSIONS[Role.ADMIN] - {Permission.RUN, Permission.OWN}
    assert not caller.may(Permission.OWN, "Shop")
    with pytest.raises(ValueError, match="own, run"):
        make_grant(permissions=["run", "own", "look"], services=["Shop"])


def test_grants_add_up() -> None:
    caller = Caller("key/a", [make_grant("viewer"), make_grant("operator", services=["Shop"])])
    assert caller.may(Permission.LOOK)
    assert caller.may(Permission.ACT, "Shop")
    assert not caller.may(Permission.ACT, "Other")


def test_words_are_read_as_people_write_them() -> None:
    assert make_grant(" Admin ") == make_grant("admin")
    assert make_grant(permissions=["LOOK", "look"]).rights == (Permission.LOOK,)
    assert make_grant("viewer", services=[" Shop "]).services == ("Shop",)


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"role": "root"}, "admin"),
        ({"permissions": ["write"]}, "deploy"),
        ({}, "viewer"),
        ({"role": "viewer", "services": [""]}, "services"),
        ({"role": "viewer", "services": ["a*b"]}, "end"),
        ({"role": "viewer", "keys": [""]}, "keys"),
        ({"role": "viewer", "services": [f"S{n}" for n in range(65)]}, "64"),
    ],
)
def test_refused_grants_say_what_is_possible(given: dict[str, str], named: str) -> None:
    with pytest.raises(ValueError, match=named):
        make_grant(**given)


def test_patterns_agree_with_shell_patterns() -> None:
    random = Random(18)
    for _ in range(2_000):
        name = "".join(random.choices("ab.", k=random.randrange(1, 5)))
        pattern = "".join(random.choices("ab.", k=random.randrange(1, 4))) + random.choice("* ")
        caller = Caller("key/k", [make_grant("caller", services=[pattern])])
        assert caller.may(Permission.CALL, name, "h") == fnmatch.fnmatchcase(name, pattern.strip())


def test_refusals_name_the_right_and_the_roles_that_have_it() -> None:
    caller = Caller("key/shop", [make_grant("caller", services=["Shop"])])
    with pytest.raises(RightMissing, match=r"'act': .* operator, admin"):
        check_permission(caller, Permission.ACT, "Shop")
    with pytest.raises(RightMissing, match="not for Other/ada/pay"):
        check_permission(caller, Permission.CALL, "Other", "pay", "ada")
