"""A handler in TypeScript waits for a shared pool with the line from docs/compatibility.md."""

import re
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import LANGUAGES, ROOT, nodejs_binary, prepare
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

PROGRAM = """
import * as restate from "@restatedev/restate-sdk";

const asker = restate.service({
  name: "PoolAsker",
  handlers: { ask: async (ctx: restate.Context) => { %s; return "taken"; } },
});
restate.serve({ services: [asker], port: %d });
"""


@pytest.mark.slow
@pytest.mark.differs("shared-pools")
@pytest.mark.skipif("typescript" not in LANGUAGES, reason="other languages are tested")
def test_line_of_the_page_waits_for_a_place(server: Server, tmp_path: Path) -> None:
    page = (ROOT / "docs" / "compatibility.md").read_text()
    line = re.search(r"\| TypeScript \| `(.*?)` \|", page)
    assert line is not None
    port = free_port()
    (tmp_path / "asker.ts").write_text(PROGRAM % (line[1], port))
    prepare("typescript")
    packages = ROOT / "tests/compatibility/conformance/typescript/node_modules"
    (tmp_path / "node_modules").symlink_to(packages)
    command = [str(nodejs_binary()), "asker.ts"]
    process = ChildProcess(command, {}, tmp_path / "log", tmp_path)
    process.start()
    try:
        wait_for(lambda: is_listening(port), what="the service is listening")
        assert server.admin.register(f"http://127.0.0.1:{port}", force=True).status == 201
        closed = {"pattern": "@model", "concurrency": 0}
        assert server.admin.send_json("PUT", "/perdure/limits", closed).status == 200
        invocation = server.ingress.send("PoolAsker", "ask").json()["invocationId"]

        def status(handler: str) -> list[str]:
            statement = f"select status from sys_invocation where target = '{handler}'"
            return [row["status"] for row in server.admin.query(statement)]

        wait_for(lambda: status("perdure.Limits/take") == ["pending"], what="the call waits")
        opened = {"pattern": "@model", "concurrency": 1}
        assert server.admin.send_json("PUT", "/perdure/limits", opened).status == 200
        assert server.ingress.attach(invocation).json() == "taken"
    finally:
        process.kill()
