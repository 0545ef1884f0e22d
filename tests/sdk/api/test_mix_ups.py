"""A replay stops if arguments have moved between steps or calls, but not if they have changed."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from perdure import AesGcmCodec, App, Gather, Retry, Service, step
from perdure.core.clock import SystemClock
from perdure.embed.check import journals
from perdure.proto.frames import FrameReader, MessageType, encode_frame, is_command
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.arguments import ArgumentComparison
from perdure.sdk.protocol.fingerprints import take_fingerprint
from perdure.sdk.runtime import changed_arguments
from perdure.sdk.serving.replay import Recording, ReplayResult, replay

CODEC = AesGcmCodec({"1": bytes(32)})


@step
async def deploy(region: str) -> None: ...


@step(retry=Retry(total=60))
async def deploy_soon(region: str) -> None: ...


@step(process=True)
def deploy_in_process(region: str) -> None: ...


@dataclass
class Region:
    name: str

    @step
    async def deploy(self) -> None: ...


@Service("Other", elsewhere=True).handler
async def other(region: str) -> None: ...


@Service("Batches", elsewhere=True).handler(gather=Gather(count=10, within="1s"))
async def batch(regions: list[str]) -> None: ...


WAYS: dict[str, Callable[[str], Any]] = {
    "step": deploy,
    "keyword": lambda name: deploy(region=name),
    "timed": deploy_soon,
    "once": step(once=object)(lambda db, region: None),
    "using": lambda name: deploy.using(timeout=5)(name),
    "method using": lambda name: Region(name).deploy.using(timeout=5)(),
    "process": deploy_in_process,
    "method": lambda name: Region(name).deploy(),
    "closure": lambda name: step(lambda: name)(),
    "default": lambda name: step(lambda region=name: region)(),
    "partial": lambda name: step(partial(deploy.function, name))(),
    "call": other,
    "send": other.send,
    "call to a host": lambda name: other.using(host=name)("same"),
    "send to a host": lambda name: other.using(host=name).send("same"),
    "batch": lambda name: batch.send([name]),
}


class Program:
    """Starts something for each name. ``record`` and ``replay`` stand for two deploys."""

    def __init__(self, start: Callable[[str], Any] = deploy, codec: Any = None) -> None:
        service, self.names, self.sent = Service("Fleet", elsewhere=True), "", b""

        @service.handler
        async def run() -> None:
            for name in self.names:
                start(name)
            await asyncio.Future()

        self.app, self.handler, self.entries = App(service, codec=codec), run, list[bytes]()

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None: ...

    @property
    def frames(self) -> bytes:
        start = wire.text(2, "inv_1test") + wire.number(3, len(self.entries) + 1)
        start += wire.number(1038, 1)  # supports_hosts
        head = encode_frame(MessageType.START, start) + encode_frame(MessageType.INPUT_COMMAND, b"")
        return head + b"".join(self.entries)

    def record(self, names: str) -> "Program":
        async def attempt() -> None:
            invocation = self.app.invoke(self.handler, 7, self, SystemClock())
            invocation.steps.begin = lambda _: False
            asyncio.get_running_loop().call_soon(invocation.feed, self.frames)
            await asyncio.sleep(0)
            invocation.on_connection_lost()

        self.names, self.sent = names, b""
        asyncio.run(attempt())
        frames = FrameReader(1 << 20).feed(self.sent)
        self.entries += [encode_frame(f.type, f.payload) for f in frames if is_command(f.type)]
        return self

    def replay(self, names: str) -> ReplayResult:
        self.names = names
        return asyncio.run(replay(self.app, Recording("Fleet", "run", 7, self.frames)))


def is_mix_up(result: ReplayResult) -> bool:
    return result.problem is not None and "have moved" in result.problem.text


@pytest.mark.parametrize("codec", [None, CODEC], ids=["plain", "encrypted"])
@pytest.mark.parametrize("way", WAYS)
def test_only_moved_arguments_are_a_mismatch(way: str, codec: Any) -> None:
    program = Program(WAYS[way], codec).record("ab")
    assert program.replay("abc") == ReplayResult()
    assert is_mix_up(program.replay("ba"))
    assert is_mix_up(program.replay("cba"))  # the new one has the arguments of the first
    for changed in ("xy", "bb"):
        result = program.replay(changed)
        assert result.problem is None or result.problem.is_harmless
        assert result.differences[0].location.startswith("test_mix_ups.py")


@pytest.mark.parametrize(("names", "fails"), [("ba", True), ("xy", False)])
def test_check_of_saved_journal_fails_only_for_a_mix_up(
    tmp_path: Path, names: str, fails: bool
) -> None:
    program = Program().record("ab")
    journals.save(tmp_path, "inv_1test", Recording("Fleet", "run", 7, program.frames))
    program.names, comparison = names, journals.Comparison(program.app)
    asyncio.run(comparison.add(*next(journals.load(tmp_path))))
    assert [not each.is_harmless for each in comparison.differences] == [fails]


def test_mix_up_records_nothing() -> None:
    assert len(Program().record("a").record("bca").entries) == 1


def test_constant_can_be_changed_and_rolled_back() -> None:
    assert Program().record("aa").record("bbb").replay("aaaa").problem is None


def test_journal_without_fingerprints_is_accepted() -> None:
    program = Program()
    program.entries = [encode_frame(*commands.run(number, "deploy")) for number in (1, 2)]
    assert program.replay("ba") == ReplayResult()


def test_codec_hides_fingerprints() -> None:
    assert take_fingerprint(("a",), {}) in Program().record("a").sent
    assert take_fingerprint(("a",), {}) not in Program(codec=CODEC).record("a").sent


def test_each_line_is_warned_of_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changed_arguments, "_reported_locations", set())
    Program().record("ab").record("xy").record("xy")
    assert caplog.text.count("with different arguments") == 1


def test_one_collision_among_many_changes_is_no_mix_up() -> None:
    comparison, run = ArgumentComparison(None, 0), commands.run(1, "fetch")
    for number in range(200):
        recorded = run.payload + commands.FINGERPRINT_KEY + take_fingerprint((number, "v1"), {})
        now = take_fingerprint((number, "v2"), {})
        assert not comparison.compare(run._replace(payload=recorded), run, now, (number, "", None))
    first, second = (take_fingerprint((number, "v1"), {}) for number in (1, 2))
    assert not comparison.check_new(run, first, (300, "", None))
    assert comparison.check_new(run, second, (301, "", None))


def test_first_new_step_reveals_a_long_reversed_list() -> None:
    names = "".join(map(chr, range(256, 656)))
    assert is_mix_up(Program().record(names[:200]).replay(names[::-1][:201]))


def test_old_value_of_a_constant_is_a_mix_up_only_in_a_new_or_changed_step() -> None:
    assert Program().record("aa").replay("xab").problem is None
    assert Program().record("ab").replay("xbb").problem is None
    assert is_mix_up(Program().record("a").replay("xa"))  # the same as inserting an item
