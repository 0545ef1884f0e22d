"""A problem's links and buttons survive merging, and users' words are never interpreted."""

import msgspec
import pytest

from perdure.admin.api.cluster.cluster_json import problem_json
from perdure.admin.api.cluster.status_merge import NodeReport, _own_problems
from perdure.admin.problems.component_problems import PARTS, part_problems
from perdure.admin.problems.problem_types import ProblemAction


@pytest.mark.parametrize("part", PARTS)
def test_reason_stays_text(part):
    reason = "`rm` {} <b>"
    (problem,) = part_problems({part: {"a": reason}})
    assert problem.what == f"{PARTS[part].what.format('a')}: {reason}"
    assert problem.advice == PARTS[part].advice
    assert problem.what_spans[-1].kind == "text" and reason in problem.what_spans[-1].text


def test_links_and_buttons_reach_other_nodes():
    (problem,) = part_problems({"paused sources": {"kafka://a/(sub_2) (sub_1)": "paused"}})
    assert problem.actions == (ProblemAction("resume", "subscription", "sub_1"),)
    problem = msgspec.structs.replace(problem, is_of_node=True)
    sent = msgspec.json.encode(NodeReport([problem_json(problem, "n1")]))
    assert [*_own_problems(msgspec.json.decode(sent, type=NodeReport))] == [problem]
