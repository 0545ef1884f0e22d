"""Tests for video.py, with shell scripts in place of ffmpeg, ffprobe and whisper-cli."""

import os
from pathlib import Path

import pytest
from video import publish

from perdure import TerminalError
from perdure.testing import Durable

pytestmark = pytest.mark.slow

# Logs the name of its output. If the file "fail" exists, it fails once, at one segment.
FFMPEG = """#!/bin/sh
for target; do :; done  # the last argument
echo "$target" >> "$0.log"
case "$target" in */720/1.mp4) rm "$0.fail" 2> /dev/null && exit 1;; esac
echo encoded > "$target"
"""
FFPROBE = "#!/bin/sh\necho 125.3\n"
WHISPER = """#!/bin/sh
until [ "$1" = --output-file ]; do shift; done
echo Hello > "$2.srt"
"""


@pytest.fixture
def video(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, script in {"ffmpeg": FFMPEG, "ffprobe": FFPROBE, "whisper-cli": WHISPER}.items():
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    (tmp_path / "local").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "local"))
    found = tmp_path / "videos" / "holiday.mp4"
    found.parent.mkdir()
    found.write_text("original")
    return found


def test_encodes_all_sizes_and_cleans_up(durable: Durable, video: Path, tmp_path: Path) -> None:
    names = [Path(name).name for name in durable.run(publish, str(video)).result]
    assert names == ["holiday-1080.mp4", "holiday-720.mp4", "holiday-480.mp4", "holiday.srt"]
    assert {file.name for file in video.parent.iterdir()} == {"holiday.mp4", *names}
    assert not list((tmp_path / "local").glob("inv_*"))


def test_retry_resumes_at_the_failed_segment(durable: Durable, video: Path, tmp_path: Path) -> None:
    (tmp_path / "ffmpeg.fail").touch()
    assert len(durable.run(publish, str(video)).result) == 4
    outputs = map(Path, (tmp_path / "ffmpeg.log").read_text().splitlines())
    written = [output.stem for output in outputs if output.parent.name == "720"]
    assert written == ["0", "1", "1", "joined"]


def test_missing_video_is_not_retried(durable: Durable, video: Path) -> None:
    with pytest.raises(TerminalError, match=r"other.mp4 doesn't exist"):
        _ = durable.run(publish, str(video.with_name("other.mp4"))).result
