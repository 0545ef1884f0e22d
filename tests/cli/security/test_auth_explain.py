"""`perdure auth explain` shows which rules fit a token."""

from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

RULES = [
    {"when": {"groups": "shop"}, "fits": True, "missed": [], "rights": {"role": "operator"}},
    {
        "when": {"groups": "platform"},
        "fits": False,
        "missed": ["groups"],
        "rights": {"rights": ["look"], "services": ["Shop"]},
    },
]


def test_rules_of_a_token_are_shown(terminal: Terminal, admin: FakeAdminServer) -> None:
    explained = {"issuer": "corp", "problem": None, "claims": {"sub": "alice"}, "rules": RULES}
    admin.documents["POST", "/perdure/access/explain"] = (200, explained)
    words = ("auth", "explain", "--admin-url", admin.url)
    done = terminal.type(*words, answer="eyJ.e.s\n")
    assert (done.code, "alice" in done.out) == (0, True)
    assert ["yes", '{"groups": "shop"}', "operator"] in done.table
    assert ["no", '{"groups": "platform"}', "look", "services Shop", "groups"] in done.table
    explained["problem"] = "it has expired"
    refused = terminal.type(*words, answer="eyJ.e.s")
    assert (refused.code, "it has expired" in refused.out) == (1, True)


def test_something_has_to_be_explained(terminal: Terminal) -> None:
    for answer in ("", " \n", None):
        done = terminal.type("auth", "explain", "--admin-url", "127.0.0.1:1", answer=answer)
        assert (done.code, "standard input is empty" in done.err) == (2, True)
