"""The benchmarks' measurement of event loop stalls, against a real server and worker."""

import sys
from contextlib import closing

import pytest
from bench.loadgen import Generator
from bench.shapes.node import PROGRAM, Nodes
from bench.shapes.stalls import FIGURES, RESTART_FIGURE, Stalls
from bench.systems.program import Program

SPIN = """
import time

@step(thread=False)
def spin() -> None:
    end = time.thread_time() + 0.3
    while time.thread_time() < end:
        pass

@work.handler
async def block() -> None:
    await spin()
"""
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc"),
]


@pytest.mark.long
def test_a_blocking_step_is_reported_once_as_a_stall_of_the_worker(tmp_path) -> None:
    program = tmp_path / "blocking.py"
    program.write_text(PROGRAM.read_text() + SPIN)
    with closing(Generator()) as generator:
        nodes = Nodes(tmp_path, generator, Program, None, Stalls())
        with nodes.start(program=program, is_warm=False) as node:
            node.call("/Work/block")
            node.warm_up()  # so that both loops tick afterwards
    stalls = nodes.take_stalls()
    assert stalls[FIGURES["worker"]] >= 300
    assert stalls[FIGURES["server"]] > 0
    assert nodes.take_stalls() == {}


def test_only_the_servers_stalls_during_a_restart_are_reported_separately(tmp_path) -> None:
    stalls, file = Stalls(), tmp_path / "stalls"
    stalls.prepare(file)
    with stalls.watch(file), file.open("a", buffering=1) as probe:
        probe.write("server 30\n")
        with stalls.restarting():
            probe.write("server 900\nworker 50\n")
        probe.write("server 20\n")
    assert stalls.take() == {FIGURES["server"]: 30, RESTART_FIGURE: 900, FIGURES["worker"]: 50}
