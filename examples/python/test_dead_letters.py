"""Tests for dead_letters.py, with its hook."""

import json
import time
from urllib.request import Request, urlopen

from dead_letters import DeadLetters, deliver, known, mails

from perdure import Embedded


def test_failed_mail_is_kept_and_sent_again() -> None:
    engine = Embedded(None, mails, DeadLetters, admin="127.0.0.1:0")
    hook = {
        "to": "service://DeadLetters/mails/take",
        "events": ["failed"],
        "handlers": ["Mails/*"],
        "include": ["input"],
    }
    with engine as client:
        put = Request(
            f"{engine.admin_url}/perdure/hooks/dead-letters",
            json.dumps(hook).encode(),
            {"content-type": "application/json"},
            method="PUT",
        )
        urlopen(put).close()
        client.send(deliver, "bob")
        letters = DeadLetters("mails")
        deadline = time.monotonic() + 60
        while not (found := client.call(letters.show)) and time.monotonic() < deadline:
            time.sleep(0.01)
        assert found == [{"input": '"bob"', "reason": "bob has no mailbox"}]
        known.add("bob")
        assert client.call(letters.retry) == 1
        assert client.call(letters.show) == []
