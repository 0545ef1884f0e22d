"""Merges problem reports from several nodes, and groups consequences under their causes.

The result doesn't depend on the order in which the reports arrive, so every node returns the same
list.
"""

import re
from collections.abc import Iterable, Mapping
from functools import partial
from operator import methodcaller

from msgspec.structs import replace

from perdure.admin.problems.problem_text import reword
from perdure.admin.problems.problem_types import Problem, list_names

_NODES = "\0"  # a placeholder for the reporting nodes in a description


def merge_reports(reports: Mapping[str, Iterable[Problem]]) -> list[tuple[str, Problem]]:
    """Merges the problems reported by several nodes into ``(first reporter, problem)`` pairs.

    ``reports`` maps each node's name to its node-local problems. Problems that differ only in that
    name are merged: "… on n1" and "… on n2" become "… on n1, n2". A description that doesn't
    mention its node gets the reporters' names appended, unless every node has reported it.
    """
    alike: dict[tuple[str, str], list[tuple[str, Problem]]] = {}
    for name, reported in sorted(reports.items()):
        # After a preposition, a list of names needs no other change to the sentence.
        own_name = re.compile(rf"\b(on|of|to) {re.escape(name)}(?![\w-]|\.\w)")
        for problem in reported:
            template = reword(problem, partial(own_name.sub, rf"\1 {_NODES}"))
            alike.setdefault((template.what, problem.advice), []).append((name, template))
    merged = []
    for (what, _), group in alike.items():
        names, parts = [name for name, _ in group], [problem for _, problem in group]
        listed, first = list_names(dict.fromkeys(names)), what.replace(_NODES, names[0])
        is_named = re.search(rf"(?<!\S){re.escape(names[0])}[:,.]?(?!\S)", first)
        suffix = "" if is_named or set(names) == set(reports) else f" (reported by {listed})"
        problem = replace(
            reword(parts[0], methodcaller("replace", _NODES, listed), suffix),
            severity=min(part.severity for part in parts),
            actions=tuple(dict.fromkeys(each for part in parts for each in part.actions)),
            nodes=tuple(sorted({name for part in parts for name in part.nodes})),
            caused_by=tuple(sorted({name for part in parts for name in part.caused_by})),
            consequences=_in_order(each for part in parts for each in part.consequences),
        )
        merged.append((names[0], problem))
    return merged


def group_problems(detected: Iterable[Problem]) -> list[Problem]:
    """Groups problems under their root causes, and returns the causes, most severe first.

    Each consequence is listed under the most severe cause that explains it. If a consequence is
    more severe than its cause, the cause's severity is raised to match.
    """
    causes: list[tuple[Problem, list[Problem]]] = []
    # Root causes come first, so that a consequence finds its cause wherever that was detected.
    for problem in sorted(detected, key=lambda each: (not each.nodes, bool(each.caused_by))):
        for cause, below in sorted(causes, key=lambda each: each[0].severity):
            if _explains(cause, problem):
                below += [replace(problem, consequences=()), *problem.consequences]
                break
        else:
            causes.append((problem, list(problem.consequences)))
    grouped = (
        replace(
            cause,
            severity=min(each.severity for each in (cause, *below)),
            consequences=_in_order(below),
        )
        for cause, below in causes
    )
    return list(_in_order(grouped))


def _explains(cause: Problem, problem: Problem) -> bool:
    """Returns whether ``problem`` is a consequence of ``cause``.

    The cause must affect at least one node in ``problem.caused_by``, and every node in
    ``problem.nodes``.
    """
    nodes = set(cause.nodes)
    return not nodes.isdisjoint(problem.caused_by) and nodes.issuperset(problem.nodes)


def _in_order(listed: Iterable[Problem]) -> tuple[Problem, ...]:
    """Deduplicates problems by description, and sorts them most severe first."""
    unique: dict[str, Problem] = {}
    for problem in sorted(listed, key=lambda each: each.severity):
        unique.setdefault(problem.what, problem)
    return tuple(unique.values())
