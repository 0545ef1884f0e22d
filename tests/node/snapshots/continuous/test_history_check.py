"""How a cluster judges its backup. The simulation of copied disks covers the other verdicts."""

from perdure.node.snapshots.continuous.history_check import BackupEnd, Verdict, judge


def test_disks_from_before_the_first_leader_prove_nothing():
    end = BackupEnd(set_name="set", set_ms=1, lsns=(9,), leaders=((1, 7),), unsafe_closes=0)
    assert judge(end, {}, lambda _: True) is Verdict.PENDING
