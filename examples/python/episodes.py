"""An editorial workflow around video.py. Editors manage it with back_office.py.

Each episode is encoded and transcribed, gets show notes, and then waits for an editor's approval.
Labels record its customer, show and stage, so there is no database. Payloads are encrypted:

    pip install '.[encryption]'
    export PAYLOAD_KEY=$(openssl rand -base64 32)
    perdure up examples/python/episodes.py

Labels and workflow keys are not encrypted, so use ids for customers, shows and episodes.
"""

import os
import textwrap
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from video import publish, subtitles, videos

from perdure import AesGcmCodec, App, Retry, Workflow, handler, label, signal, step


@dataclass
class Upload:
    customer: str
    show: str
    title: str
    video: str


@step(retry=Retry(tries=3))
def write_notes(title: str, files: list[str]) -> str:
    """Returns the title and the first words of the subtitles. A real one might ask a model."""
    cues = "".join(Path(file).read_text("utf-8") for file in files if file.endswith(".srt"))
    speech = [line for line in cues.splitlines() if not line.isdigit() and "-->" not in line]
    return f"{title}\n{textwrap.shorten(' '.join(speech), 300)}"


@step(retry=Retry(tries=3))
def release(video: str, notes: str) -> None:
    """Writes the notes next to the video. A real one would update the show's feed."""
    Path(video).with_suffix(".txt").write_text(notes, "utf-8")


# An episode can be listed and rerun for as long as it and its journal are retained.
class Episode(Workflow, retention=timedelta(days=30), journal_retention=timedelta(days=30)):
    # The calls to video.py inherit these labels, so erasing a customer erases them too.
    @handler(labels={"customer": "{input:/customer}", "show": "{input:/show}"})
    async def run(self, upload: Upload) -> str:
        label(stage="encoding")
        files = await publish(upload.video)

        label(stage="notes")
        notes = await write_notes(upload.title, files)

        label(stage="approval")
        if not await signal("approved", bool):
            label(stage="rejected")
            return notes

        label(stage="release")
        await release(upload.video, notes)
        label(stage="released")
        return notes


codec = AesGcmCodec({"1": os.environ["PAYLOAD_KEY"]})
app = App(Episode, videos, subtitles, codec=codec)
