"""Warns of deploys that have gone wrong: new versions that fail, or that some nodes lack."""

import shlex
from collections.abc import Iterable, Iterator

from perdure.admin.problems.problem_text import compose, link, linked_problem, list_spans
from perdure.admin.problems.problem_types import Problem, ProblemAction, Severity, Spans, list_names
from perdure.admin.rollouts.findings import FailingHandler, Rollout
from perdure.admin.rollouts.mixed_programs import MixedProgram

# After this many successes, something other than the deploy is a likely cause too.
_WELL = 20


def failing_version_problems(rollouts: Iterable[Rollout]) -> Iterator[Problem]:
    """Yields a warning for each version that has failing handlers."""
    preferred: dict[str, Rollout] = {}
    for rollout in rollouts:
        is_replaced = preferred.setdefault(rollout.program or rollout.version, rollout) != rollout
        if not rollout.failing:
            continue
        version = link("deployment", rollout.deployment, rollout.version)
        subject = (
            compose("version {} of {}", version, rollout.program)
            if rollout.program
            else compose("deployment {}", version)
        )
        handlers = list_spans(map(_describe, rollout.failing))
        advice = compose("deploy a fix")
        if is_replaced:
            advice = compose("once the version that replaces it has workers, stop this one's")
        elif rollout.previous_version is not None:
            target = shlex.quote(rollout.previous_version)
            advice = compose("deploy a fix, or run `perdure rollback {}`", target)
        if (
            not is_replaced
            and (calls := min(map(_count_early_successes, rollout.failing))) >= _WELL
        ):
            hint = f"it first served {calls} calls well, so check for an outage. Otherwise, "
            advice = compose("{}", hint) + advice
        what = compose("the new {} is failing: {}", subject, handlers)
        action = ProblemAction("roll_back", "deployment", rollout.deployment)
        yield linked_problem(Severity.WARNING, what, advice, actions=[action])


def mixed_program_problems(programs: Iterable[MixedProgram]) -> Iterator[Problem]:
    """Yields a warning for each program whose versions differ between the nodes."""
    for each in programs:
        where = "; ".join(f"{name} on {list_names(nodes)}" for name, nodes in each.nodes.items())
        what = "nodes serve different versions of {}, so new calls may run old code: {}"
        advice = (
            "this is expected during a deploy. Otherwise, install the same code on each machine, "
            "and run `perdure reload` there"
        )
        yield linked_problem(Severity.WARNING, compose(what, each.program, where), compose(advice))


def _describe(failing: FailingHandler) -> Spans:
    name, now, before = failing.handler, failing.now, failing.before
    former = f"{before.troubled} of {before.calls}" if before.calls else "no calls"
    return compose(
        "{} in {} calls ({} before)",
        link("service", name) if "/" in name else name,
        f"{now.troubled} of {now.calls}",
        former,
    )


def _count_early_successes(failing: FailingHandler) -> int:
    return failing.at_first.calls - failing.at_first.troubled
