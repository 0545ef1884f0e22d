"""Statements that would overflow DataFusion's stack are rejected, and long flat ones aren't."""

import random

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine.engine_harness import EngineHarness

from perdure.admin.sql.execution import plan
from perdure.admin.sql.statement_depth import check_depth, estimate_depth
from perdure.core.errors import QueryRefused

SELECT = "select count(*) as n from sys_invocation where "
# Each of these contains something that would end it, or start another token, in the wrong place.
STRINGS = [
    "'a, (b'",
    "'it''s'",
    "'--'",
    "'/*'",
    "'\\'",
    "E'\\', '",
    "e'\\\\'",
    "$$ ', $$",
    "$a$ $$ ' $A$, $a$",
]
SPACES = [" ", "\n", " -- it's, (\n", ' -- ")\r', " /* ', */ ", " /* /* */ ', */ ", " /*/ $$ */ "]
NAMES = ['"a, \'b"', '"a""--"', "a$b$", "é€$$", "t.when", "t.end", "t.case", "t.union"]


@pytest.mark.parametrize(
    ("start", "link"),
    [
        (SELECT + "false", " or target = 'a'"),
        (SELECT + "false", " or (target in ('a', 'b'))"),
        ("select 1, 2", " union all select 1, 2"),
        ("select 1, 2", " except select 1, 2"),
        ("select null", " is null"),
        ("select null", " notnull"),
        ("select 1", "&1"),
        ("select 1", "::int"),
        ("select [1]", "[1]"),
        ("select '{}'", "->'a'"),
        ("select 1", " + case when true then 1 when false then 2 end"),
        ("select 1", " + when"),
        ("select 1", " + case"),
        ("select 1", " ||-- 1"),
        ("select 1e'\\''", " + 1 + ''"),
    ],
)
def test_long_chain_is_rejected(start: str, link: str) -> None:
    with pytest.raises(QueryRefused, match=r"^\[SQL0001\] the statement chains too many"):
        plan(start + link * 10_000, 1)


def test_refusal_mentions_a_comment_after_an_operator() -> None:
    ids = _join(", ", "'inv_{:036}'", 150)
    statement = f"select count(*) *{{}}/* percent */ 100 from sys_invocation where id in ({ids})"
    with pytest.raises(QueryRefused, match="space between an operator and a comment"):
        check_depth(statement.format(""))
    check_depth(statement.format(" "))


def _join(separator: str, item: str, count: int) -> str:
    return separator.join(item.format(number) for number in range(count))


@pytest.mark.slow
@pytest.mark.parametrize(
    "condition",
    [
        f"journal_size in ({_join(', ', '-{}::int', 2_000)}, 1)",
        f"case {_join(' ', 'when journal_size = {0} then {0}', 1_000)} end >= 0",
        f"target <> '{'or, (' * 5_000}' /* {'or ' * 5_000} */",
        f"journal_size in ({_join(' union all ', 'select {}', 100)})",
        _join(" or ", "(journal_size = {} and target <> '')", 100),
    ],
    ids=["list", "case", "string and comment", "union", "or"],
)
def test_long_shallow_statement_is_answered(condition: str) -> None:
    world = EngineHarness()
    world.invoke()
    assert run_sql(world, SELECT + condition).rows == [{"n": 1}]


def test_documented_lengths_are_accepted() -> None:
    chain = _join(" or ", "target = '{}'", 990)
    check_depth(SELECT + chain)
    check_depth(SELECT + " or ".join([f"({chain})"] * 10))
    check_depth(_join(" union all ", SELECT + "target = '{}'", 490))


@pytest.mark.slow
def test_densest_chain_within_the_limit_fits_on_the_stack() -> None:
    statement = "select null" + " notnull" * 3_990 + " as n"
    assert run_sql(EngineHarness(), statement).rows == [{"n": True}]


def _expression(rng: random.Random, nesting: int) -> tuple[list[str], int]:
    """Returns the tokens of a random chain of operators, and the depth of its syntax tree."""
    tokens, depth = _operand(rng, nesting)
    for _ in range(rng.choice([0, 1, 2, 30] if nesting < 2 else [0, 1, 4])):
        operand, operand_depth = _operand(rng, nesting if rng.random() < 0.3 else 0)
        tokens += ["||", *operand]
        depth = max(depth, operand_depth) + 1
    return tokens, depth


def _operand(rng: random.Random, nesting: int) -> tuple[list[str], int]:
    if nesting == 0:
        return [rng.choice(STRINGS + NAMES)], 1
    template = rng.choice(
        [
            "( _ )",
            "concat ( _ , _ )",
            "[ _ , _ ] [ 1 ]",
            "case _ when _ then _ when _ then _ end",
            "( select _ , _ union select _ , _ )",
        ]
    )
    tokens, depth = [], 0
    for word in template.split():
        inner, inner_depth = _expression(rng, nesting - 1) if word == "_" else ([word], 0)
        tokens += inner
        depth = max(depth, inner_depth)
    return tokens, depth + 1


@pytest.mark.parametrize("seed", range(20))
def test_estimate_covers_the_depth_whatever_is_quoted_or_commented(seed: int) -> None:
    rng = random.Random(seed)
    tokens, depth = _expression(rng, rng.randrange(3))
    estimate = estimate_depth("".join(token + rng.choice(SPACES) for token in tokens))
    assert estimate >= depth
    plain = {text: "t.a" if text.startswith("t.") else "a" for text in STRINGS + NAMES}
    assert estimate == estimate_depth(" ".join(plain.get(token, token) for token in tokens))


@pytest.mark.slow
def test_datafusion_agrees_on_where_strings_and_comments_end() -> None:
    terms = [f"signum(length({text})){space}" for text in STRINGS for space in SPACES]
    statement = f"select ({' + '.join(terms)})::int as n"
    assert run_sql(EngineHarness(), statement).rows == [{"n": len(terms)}]


@pytest.mark.parametrize("seed", range(20))
def test_malformed_statement_has_an_estimate(seed: int) -> None:
    rng = random.Random(seed)
    pieces = [*"()[],'\"$\\.1e- \n", "/*", "*/", "case ", "when ", "then ", "end ", "union "]
    for _ in range(50):
        statement = "".join(rng.choices(pieces, k=rng.randrange(30)))
        assert 0 <= estimate_depth(statement) <= 2 * len(statement)
