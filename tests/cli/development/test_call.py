"""``perdure call`` and ``perdure invocations signal``, against a real node and worker."""

import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server
from tests.support.polling import DEADLINE_SECONDS, wait_for

from perdure.cli import exit_codes
from perdure.cli.admin_client import AdminClient

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    program = str(Path(__file__).parents[1] / "called_program.py")
    node = Server(tmp_path_factory.mktemp("call") / "data", program, "--processes=1", command="up")
    node.start()
    try:
        wait_for(lambda: node.admin("GET", "services")["services"], bool)
        yield node
    finally:
        node.kill()


@pytest.fixture
def perdure(node, terminal):
    def run(line, stdin=""):
        return terminal.type(*shlex.split(line), "--admin-url", node.admin_url, answer=stdin)

    return run


@contextmanager
def calling(node, log, line):
    command = [sys.executable, "-m", "perdure", "call", f"--admin-url={node.admin_url}"]
    # A background job ignores SIGINT, and its children would inherit that.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with (
        log.open("w") as stderr,
        subprocess.Popen(command + line.split(), stdout=subprocess.PIPE, stderr=stderr) as process,
    ):
        signal.signal(signal.SIGINT, before)
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("line", "result"),
    [
        ("Shop/buy item=a=b card=4242 count=2 tip=1", ["a=b", "4242", 2, 1.0]),
        ("Shop/buy item=null card= tip=null", ["null", "", 1, None]),
        ("""Shop/buy '{"item": "a=b", "card": "1"}'""", ["a=b", "1", 1, None]),
        ("Shop/greet name=7", "7"),
        ("Shop/greet -", "piped"),
        ("Shop/ship zip=10115 floor=2", {"zip": "10115", "floor": 2}),
        ("""Shop/ship 'address={"zip": "1"}'""", {"zip": "1", "floor": 0}),
        ("Shop/upload content=raw --json", "raw"),
        ("'Counter/a/b ?é/add' amount=-2", -2),
        ("Counter/negative/add -5 --json", -5),
    ],
)
def test_arguments_get_the_declared_types(perdure, line, result):
    done = perdure(f"call {line}", '"piped"')
    assert done.code == 0, done.err
    assert done.json == result


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("shop/buy", "Counter, Order, Shop"),
        ("Shop buy", "Shop/buy"),
        ("Shop.buy", "expected SERVICE/HANDLER"),
        ("Shop/undecorated", "decorate it with @<service>.handler"),
        ("Counter/a/undecorated", "decorate it with @handler"),
        ("Counter/add", "Counter/KEY/add"),
        ("Shop/a/buy", "doesn't take a key"),
        ("Shop/buy", "item=STRING card=STRING [count=INTEGER]"),
        ("Shop/buy item=a card=1 cuont=2", "unknown argument 'cuont'"),
        ("Shop/buy item=a card=1 count=two", "not a valid value for count"),
        ("Shop/buy item=a item=b", "twice"),
        ("Shop/buy item=green tea card=1", "Quote a value that contains spaces"),
        ("Shop/ship address=1,2", "Write it as JSON in single quotes"),
        ("Shop/greet", "name=STRING"),
        ("Shop/greet Ada", "name=STRING"),
        ("Shop/greet nmae=Ada", "name=STRING"),
        ("Counter/a/add --sned -5", "no option --sned"),
        ("Order/a/run a=1", "no arguments"),
    ],
)
def test_mistakes_are_usage_errors(perdure, line, advice):
    done = perdure(f"call {line}")
    assert done.code == exit_codes.USAGE
    assert advice in done.err


@pytest.mark.parametrize(
    "line",
    [
        "call Shop/buy {input}",
        "call Shop/buy - --send",
        "schedules put a --call Shop/buy --every 1h --input {input}",
        "schedules apply {file}",
    ],
)
def test_misspelt_name_in_json_is_refused(perdure, tmp_path, line):
    text = '{"item": "a", "card": "1", "cuont": 2}'
    file = tmp_path / "schedules.json"
    file.write_text(f'{{"a": {{"call": "Shop/buy", "every": "1h", "input": {text}}}}}')
    done = perdure(line.format(input=shlex.quote(text), file=file), text)
    assert done.code == exit_codes.USAGE and "did you mean 'count'" in done.err


def test_previous_definition_receives_its_own_names(perdure):
    done = perdure("""call Shop/paint '{"item": "a", "color": "red"}'""")
    assert done.json == "red" and "did you mean 'colour'" in done.err


def test_handler_points_out_a_misspelt_field_without_quoting_the_input(perdure):
    id = perdure("""call Shop/paint '{"itme": "a", "colour": "red"}' --send""").out
    done = perdure(f"call --attach {id}")
    assert 'check the spelling of "item"' in done.err and "itme" not in done.err


@pytest.mark.parametrize("content", ['{"a":1.10}', ""])
def test_bytes_are_printed_unchanged(perdure, content):
    done = perdure("call Shop/upload -", content)
    id = re.search(r"inv_\w+", done.err)[0]
    assert done.out == perdure(f"call --attach {id}").out == content


@pytest.mark.parametrize(
    "line",
    [
        "call Shop/ship {}",
        "call Shop/ship address={}",
        "call Shop/ship -",
        "invocations signal inv_1 paid {}",
        "schedules put a --call Shop/ship --input {}",
    ],
)
def test_deep_nesting_is_refused(node, terminal, line):
    text = "[" * 500_000 + "]" * 500_000
    done = terminal.type(*line.format(text).split(), "--admin-url", node.admin_url, answer=text)
    assert done.code == exit_codes.USAGE and "nested too deeply" in done.err


def test_schedule_warns_of_a_rounded_number(perdure):
    given = '{"item":"tea","card":"visa","tip":0.12345678901234567891}'
    done = perdure(f"schedules put b --call Shop/buy --every 9d --input '{given}'")
    assert done.code == 0 and "is rounded" in done.err


def test_idempotency_key_in_place_of_an_id_gets_advice(perdure):
    assert "`perdure invocations list`" in perdure("invocations describe order-1").err


def test_steps_and_terminal_errors_go_to_stderr(perdure):
    assert "✓ Step charge" in perdure("call Shop/buy item=a card=1").err
    done = perdure("call Shop/buy item=a card=stolen")
    assert (done.code, done.out) == (exit_codes.FAILED, "")
    assert "✗ Step charge" in done.err and "[402] card declined" in done.err


@pytest.mark.parametrize("status", [429, 500, 524])
@pytest.mark.parametrize(
    ("path", "code", "advice"),
    [
        ("/send", exit_codes.UNREACHABLE, "--idempotency-key"),
        ("/perdure/invocations/", 0, "waiting for the node"),
        ("/output", exit_codes.UNREACHABLE, "--attach"),
    ],
)
def test_proxy_error_is_not_a_failed_call(perdure, monkeypatch, status, path, code, advice):
    exchange, errors = AdminClient._exchange, [(status, b"<h1>Error</h1>")]

    def through_proxy(client, method, target, *rest):
        response = exchange(client, method, target, *rest)
        return errors.pop() if errors and path in target else response

    monkeypatch.setattr(AdminClient, "_exchange", through_proxy)
    done = perdure("call Shop/buy item=a card=1")
    assert done.code == code and advice in done.err


def test_result_is_fetched_despite_a_retention_of_zero(perdure):
    assert perdure("call Shop/forget").json == 1


def test_missing_result_is_reported(perdure):
    done = perdure("call Shop/forget --idempotency-key mine")
    assert done.code == exit_codes.FAILED and "not retained" in done.err


def test_idempotency_key_runs_the_handler_once(perdure):
    first, second = (perdure("call Counter/once/add 1 --idempotency-key k") for _ in range(2))
    assert (first.json, second.json) == (1, 1)
    assert "already started" in second.err and "use another idempotency key" in second.err


@pytest.mark.parametrize("option", ["", "--send"])
def test_repeating_a_failed_call_advises_continuing_it_before_another_key(perdure, option):
    line = f"call Shop/buy item=tea card=stolen --idempotency-key declined{option}"
    assert perdure(line).code == exit_codes.FAILED
    advice = perdure(f"{line} {option}").err.partition("use another idempotency key")[0]
    commands = re.findall(r"`perdure (invocations retry .*?)`", advice)
    assert len(commands) == 1 and "--admin-url" in commands[0]
    assert "1 of 1 continued" in perdure(commands[0]).err


def test_send_signal_and_attach(perdure):
    id = perdure("call Order/sent/run --send").out.strip()
    assert id in perdure("invocations list --status unfinished").out
    for _ in range(2):
        assert perdure(f"invocations signal {id} paid -5 --idempotency-key k").code == 0
        assert perdure(f"call --attach {id}").json == -5
    assert id not in perdure("invocations list --status unfinished").out
    assert "has completed" in perdure(f"invocations signal {id} paid 1").err


def test_signal_warns_of_a_number_that_may_be_rounded(perdure):
    id = perdure("call Order/rounded/run --send").out.strip()
    assert "may round" in perdure(f"invocations signal {id} tip 1.123456789012345678").err
    assert "may round" not in perdure(f"invocations signal {id} paid 1").err


def test_rejected_signal_fails_the_call(perdure):
    id = perdure("call Order/rejected/run --send --json").json["invocation_id"]
    perdure(f"invocations signal {id} paid --reject 'no funds'")
    assert "no funds" in perdure("call Order/rejected/run").err


@pytest.mark.parametrize(("name", "error"), [("crash", "KeyError"), ("delegate", "bank is down")])
def test_retries_are_shown_until_ctrl_c(node, terminal, perdure, tmp_path, name, error):
    log = tmp_path / "stderr"
    with calling(node, log, f"Shop/{name}") as process:
        wait_for(log.read_text, lambda text: error in text and "TerminalError" in text)
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_SECONDS) == exit_codes.INTERRUPTED
    attach = re.search(r"perdure (call --attach (\S+).*)", log.read_text())
    assert perdure(f"invocations kill {attach[2]} --yes").code == 0
    assert "killed" in terminal.type(*attach[1].split()).err


@pytest.mark.long
def test_call_outlasts_a_crash_of_the_node(node, perdure, tmp_path):
    log = tmp_path / "stderr"
    with calling(node, log, "Order/crash/run") as process:
        id = wait_for(lambda: re.search(r"inv_\w+", log.read_text()), bool)[0]
        node.kill()
        wait_for(log.read_text, lambda text: "waiting for the node" in text)
        node.start()
        perdure(f"invocations signal {id} paid 5")
        assert process.communicate(timeout=DEADLINE_SECONDS)[0] == b"5\n"
