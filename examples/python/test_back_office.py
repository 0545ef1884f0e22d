"""Tests for back_office.py and episodes.py, with stubs in place of ffmpeg and whisper."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from video import count_segments, encode, run_whisper

from perdure import TerminalError
from perdure.testing import Durable, Stub

with patch.dict(os.environ, PAYLOAD_KEY="A" * 43 + "="):
    from back_office import office
    from episodes import app


def probe(video: str) -> int:
    if not Path(video).exists():
        raise TerminalError("no such video", code=404)
    return 1


def transcribe(video: str) -> str:
    subtitles = Path(video).with_suffix(".srt")
    subtitles.write_text("1\n00:00:00,000 --> 00:00:02,000\nGood mourning\n")
    return str(subtitles)


@pytest.fixture(autouse=True)
def whisper(durable: Durable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stub:
    monkeypatch.chdir(tmp_path)
    Path("monday.mp4").touch()
    durable.serve(app)
    durable.stub(count_segments, probe)
    durable.stub(encode, "encoded.mp4")
    return durable.stub(run_whisper, transcribe)


def run(durable: Durable, command: str) -> list[str]:
    """Runs a command of the back office, lets the episodes catch up, and returns the output."""
    result = CliRunner().invoke(office, command, obj=durable.client, catch_exceptions=False)
    durable.advance(seconds=1)
    return [" ".join(line.split()) for line in result.output.splitlines()]


def submit(
    durable: Durable, episode: str, customer: str = "c1", show: str = "news", video: str = "monday"
) -> None:
    options = f"--customer {customer} --show {show} --title Monday --video {video}.mp4"
    run(durable, f"submit {episode} {options}")


def stages(durable: Durable, options: str = "") -> dict[str, str]:
    return {line.split()[0]: line.split()[2] for line in run(durable, f"list {options}")}


def test_lists_by_show_and_stage(durable: Durable) -> None:
    for episode, show in {"e1": "news", "e2": "news", "e3": "news", "e4": "sport"}.items():
        submit(durable, episode, show=show)
    run(durable, "approve e1")
    run(durable, "reject e2")
    assert stages(durable, "--show news") == {"e1": "released", "e2": "rejected", "e3": "approval"}
    assert list(stages(durable, "--stage approval")) == ["e4", "e3"]
    assert list(stages(durable, "--show news --stage approval")) == ["e3"]
    assert Path("monday.txt").read_text() == "Monday\nGood mourning"


def test_only_a_waiting_episode_can_be_approved(durable: Durable) -> None:
    submit(durable, "e1")
    run(durable, "reject e1")
    assert run(durable, "approve e1") == ["Error: e1 is not awaiting approval"]
    assert not Path("monday.txt").exists()


@pytest.mark.parametrize("decision", [None, "approve", "reject"])
def test_rerun_keeps_the_subtitles_and_needs_a_new_approval(
    durable: Durable, whisper: Stub, decision: str | None
) -> None:
    submit(durable, "e1")
    if decision:
        run(durable, f"{decision} e1")
    Path("monday.srt").write_text("Good morning")
    run(durable, "rerun e1 write_notes")
    assert stages(durable) == {"e1": "approval"}
    run(durable, "approve e1")
    assert Path("monday.txt").read_text() == "Monday\nGood morning"
    assert len(whisper.calls) == 1


def test_retries_recent_failures_once(durable: Durable, whisper: Stub) -> None:
    submit(durable, "old", video="tuesday")
    durable.advance(days=2)
    submit(durable, "new", video="tuesday")
    assert run(durable, "list")[0] == "new news encoding failed no such video"

    Path("tuesday.mp4").touch()
    assert run(durable, "retry") == ["retried: 1"]
    assert run(durable, "retry") == ["retried: 0"]
    assert stages(durable) == {"old": "encoding", "new": "approval"}
    assert len(whisper.calls) == 1


def test_erases_one_customer(durable: Durable) -> None:
    submit(durable, "e1", customer="c1")
    submit(durable, "e2", customer="c2")
    run(durable, "erase c1 --yes")
    remaining = [(each.service, each.labels["customer"]) for each in durable.client.list()]
    assert sorted(remaining) == [("Episode", "c2"), ("Subtitles", "c2"), ("Videos", "c2")]
