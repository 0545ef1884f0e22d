"""The modelled cloud volume: its limits, its verdicts and its place in the report."""

import pytest
from bench import report, sandbox
from bench.processes import SystemUnavailable
from bench.results import Results
from bench.sizes import QUICK
from bench.volume.device import check_available
from bench.volume.model import CLOUD, UNLIMITED, Throttle
from bench.volume.retained_log import open_log, write_log
from bench.volume.rows import Row, Target

from perdure.storage.wal_recovery import _LogScan


def test_latencies_of_concurrent_requests_overlap():
    throttle = Throttle(CLOUD)
    assert [throttle.admit(5.0, 4096) for _ in range(100)] == [pytest.approx(5.001)] * 100


@pytest.mark.parametrize(("count", "size"), [(3_000, 4_096), (500, 250_000)])
def test_a_quota_of_operations_or_bytes_takes_a_second(count, size):
    throttle = Throttle(CLOUD._replace(burst_s=0))
    assert max(throttle.admit(5.0, size) for _ in range(count)) == pytest.approx(6.001)


def test_a_long_pause_earns_only_one_burst():
    throttle = Throttle(CLOUD)
    throttle.admit(0.0, 4096)
    assert max(throttle.admit(60.0, 4096) for _ in range(3_000)) == pytest.approx(60.901)


def test_an_unlimited_volume_responds_immediately():
    assert Throttle(UNLIMITED).admit(5.0, 1 << 30) == 5.0


@pytest.mark.parametrize(
    ("target", "cells"),
    [
        (Target(3), ["ratio ≤ 3", "met"]),
        (Target(0.5), ["ratio ≤ 0.5", "undecided"]),
        (Target(0.2), ["ratio ≤ 0.2", "not met"]),
        (Target(4, is_upper_bound=False), ["ratio ≥ 4", "not met"]),
        (Target(9, is_ratio=False), ["≤ 9", "not met"]),
        (None, ["", ""]),
    ],
)
def test_targets_apply_to_the_interval_of_the_rounds(target, cells):
    row = Row("latency", [10, 20, 90], "Restate", [20, 80, 30], target)
    assert row.format_cells()[4:] == ["0.5 (0.25 to 3)", *cells]


def test_the_last_file_of_a_retained_log_has_a_checkpoint(tmp_path, monkeypatch):
    frames = write_log(tmp_path, 20_000)
    found, find = [], _LogScan.find_checkpoint

    def note(scan, seqs):
        found.append((find(scan, seqs), seqs[-1]))
        return found[-1][0]

    monkeypatch.setattr(_LogScan, "find_checkpoint", note)
    recovered = open_log(tmp_path)
    recovered.wal.close()
    ((checkpoint_seq, last_seq),) = found
    assert checkpoint_seq == last_seq > 1
    assert recovered.frames == frames


def test_a_machine_without_namespaces_is_told_why_it_is_skipped(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert not sandbox.can_isolate()
    with pytest.raises(SystemUnavailable, match="namespaces"):
        check_available()


def test_the_table_survives_rewriting_the_report(tmp_path):
    report.write(Results({}, QUICK, [], volume="| the volume's table |"), tmp_path)
    assert "| the volume's table |" in report.page(report.read(tmp_path), [])
