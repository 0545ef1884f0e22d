"""The check finds what new code can't read, and passes once its remedy has been applied."""

import ast
from datetime import timedelta
from itertools import count
from textwrap import dedent

import msgspec
import pytest
from tests.support.edited_shop import BODY, EDITS, KEPT, load_release

from perdure import App, Service
from perdure.admin.api.objects import state_scan
from perdure.cli.development.check_report import Report, show_summary
from perdure.embed.check.failures import FailureCheck
from perdure.embed.check.interfaces import find_changes, find_dropped_services
from perdure.embed.check.leftovers import RunningCode, find_leftovers, find_running_code
from perdure.embed.check.server_check import check_server
from perdure.embed.check.set_order import find_suspects
from perdure.node.invoker.protocol import check_items
from perdure.node.registry.versions import PROGRAM
from perdure.proto.check import describe
from perdure.sdk.api.middleware import around_handlers
from perdure.sdk.detectors import guard
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.checker import Checker

pytestmark = pytest.mark.slow


class Releases:
    """Serves the first release of a program, and checks edited copies against its data."""

    def __init__(self, durable, folder):
        self.durable = durable
        self._files = (folder / f"shop{number}.py" for number in count())

    def load(self, **edits):
        self.file = next(self._files)
        return load_release(self.file, **edits)

    def serve(self, purchases=1, carts=0, **edits):
        program = self.load(**edits)
        self.durable.serve(program["app"], replay="each")  # so that waiting invocations suspend
        runs = [self.durable.run(program["buy"], f"secret{'!' * n}") for n in range(purchases)]
        # The second key is so long that the tables store it as a hash.
        for key, scope in [("secret", None), ("secret" * 60, None), ("secret", "acme")][:carts]:
            self.durable.client.using(scope=scope).call(program["Cart"](key).fill)
        self.durable.settle()
        return runs

    def check(self, *, is_strict=False, is_isolated=False, sample=None, **edits):
        app = self.load(**edits)["app"]
        self.checker = Checker(app, is_strict=is_strict, is_isolated=is_isolated)
        work = check_server(self.checker, self.durable._engine.admin, sample=sample)
        with guard.paused():
            self.coverage = self.durable._do(work)
        return self.checker.findings

    def advise(self, running=RunningCode.SAME, **edits):
        self.check(**edits)
        return find_leftovers(self.checker, self.coverage, [self.file], running)

    def request(self, method, path, body=None):
        content, headers = msgspec.json.encode(body), {"content-type": "application/json"}
        sent = self.durable._engine.admin.request(method, path, content if body else b"", headers)
        return msgspec.json.decode(self.durable._do(sent) or b"null")


@pytest.fixture
def releases(durable, tmp_path):
    return Releases(durable, tmp_path)


def test_each_edit_has_one_finding_whose_remedy_works(releases):
    releases.serve(purchases=2)
    for edit, (kind, code), remedy in EDITS:
        (finding,) = releases.check(**edit)
        assert (finding.kind, finding.count) == (kind, 2), edit
        assert finding.severity == ("warning" if kind in ("signal", "arguments") else "error")
        assert code in finding.remedy
        assert describe(finding).endswith(finding.remedy.splitlines()[-1])
        assert releases.check(**edit | remedy) == [], edit


def test_code_that_would_pause_is_found_before_it_is_deployed(releases):
    releases.serve(purchases=2)
    body = f"import uuid; uuid.uuid4(); {BODY}"
    for is_strict, severity in ((False, "warning"), (True, "error")):
        (finding,) = releases.check(body=body, is_strict=is_strict)
        assert (finding.kind, finding.severity, finding.count) == ("fault", severity, 2)
        assert "PY0002" in finding.remedy


def test_isolated_findings_contain_no_values(releases):
    releases.serve(carts=1)
    state = {"fields": "note = state(0); parts = mapping(Literal['tea'])"}
    for edit, (kind, _), _ in [*EDITS, (state, ("state", ""), None)]:
        findings = releases.check(is_isolated=True, **edit)
        assert findings[0].kind == kind and "secret" not in repr(findings)


def test_step_before_a_clock_reading_is_not_taken_for_a_rename(releases):
    releases.serve(body="await now()")
    (finding,) = releases.check(body="await audit(); await now()")
    assert finding.remedy.startswith("If you added audit")


def test_remedies_allow_for_existing_guards_and_repeated_steps(releases):
    releases.serve(body=f'changed("old"); {BODY}; await reserve(item)')
    (finding,) = releases.check(body=f'await audit(); changed("old"); {BODY}')
    assert finding.remedy.startswith("If you added audit")
    (finding,) = releases.check(body='changed("old"); await charge(900); await reserve(item)')
    assert "If you removed reserve" in finding.remedy


def test_remedy_does_not_reuse_the_name_of_a_guard(releases):
    guarded = f'changed("move-reserve"); {BODY}'
    releases.serve(body=f'{guarded}; changed("move-reserve-2")')
    (finding,) = releases.check(
        body='changed("move-reserve"); changed("remove-reserve"); '
        "await charge(900); await reserve(item)"
    )
    assert 'changed("move-reserve-3")' in finding.remedy
    assert 'changed("remove-reserve-2")' in finding.remedy


def test_strict_check_fails_on_changed_arguments(releases):
    releases.serve()
    (finding,) = releases.check(is_strict=True, body=BODY.replace("900", "450"), signal="other")
    assert (finding.kind, finding.severity) == ("arguments", "error")


def test_blocked_side_effect_counts_as_unchecked(releases, tmp_path):
    releases.serve()
    effect = f"open({str(tmp_path / 'written')!r}, 'w').close()"
    for body in (effect, f"try: {effect}\nexcept BaseException: return"):
        (finding,) = releases.check(is_isolated=True, body=f"{body}\n{BODY}")
        assert finding.severity == "unchecked" and not (tmp_path / "written").exists()


def test_error_without_middleware_counts_as_unchecked(releases):
    releases.serve()
    around_handlers.append(lambda _: pytest.fail("an isolated check runs no middleware"))
    try:
        bodies = ("raise LookupError", "raise TerminalError('no tenant')", "await audit()")
        severities = [releases.check(is_isolated=True, body=each)[0].severity for each in bodies]
    finally:
        around_handlers.pop()
    assert severities == ["unchecked", "unchecked", "error"]


def test_all_state_is_read_across_pages_and_scopes(releases, monkeypatch):
    monkeypatch.setattr(check_items, "STATE_PAGE_BYTES_MAX", 700)
    releases.serve(purchases=0, carts=3)
    findings = releases.check(fields="note = state(0); parts = mapping(int)")
    assert {each.target: each.count for each in findings} == {"Cart.parts": 120, "Cart.note": 3}
    assert "note: State[NewType | OldType]" in findings[1].remedy
    assert not releases.check(fields="note: State[int | str] = state(0); parts = mapping(str)")
    assert releases.coverage.is_complete


def test_renamed_field_is_a_warning_but_a_removed_one_is_not(releases):
    releases.serve(purchases=0, carts=1)
    parts, note = releases.check(fields='remark = state(""); items = mapping(str)')
    assert note.severity == "warning" and 'remark = state(..., name="note")' in note.remedy
    assert 'items = mapping(..., prefix="parts/")' in parts.remedy
    assert not releases.check(fields='remark = state("", name="note")')


def test_coverage_lists_what_was_sampled_or_skipped(releases, monkeypatch):
    monkeypatch.setattr(state_scan, "VALUE_BYTES_MAX", 1)
    releases.serve(purchases=2, carts=1)
    releases.check(sample=1)
    invocations, values = releases.coverage.sampled
    assert "1 of 2 invocations of Shop/buy" in invocations and "Cart" in values
    assert releases.coverage.unread == ["note in Cart/secret: the value is too large"]


def test_schedule_needs_its_handler_and_a_readable_input(releases):
    releases.serve(purchases=0, carts=1)
    schedule = {"call": "Shop/buy", "input": "tea", "every": "1d"}
    releases.request("PUT", "/perdure/schedules/daily%2Ftea", schedule)
    assert not releases.check()
    for edit in ({"item": "int"}, {"name": "order"}):
        (finding,) = releases.check(**edit)
        assert "1 schedule can't run, for example daily/tea" in describe(finding)
    _, previous = releases.advise(item="int", **KEPT).definitions
    assert (previous.schedules, previous.can_go) == (1, False)


def test_previous_definition_keeps_existing_callers_working(releases):
    releases.serve()
    services = releases.request("GET", "/services")["services"]
    (change,) = find_changes(releases.load(item="int")["app"], services, [])
    assert "@buy.previous" in change.remedy
    assert not find_changes(releases.load(item="int", **KEPT)["app"], services, [])


def test_invocation_of_a_removed_deployment_would_find_no_worker(releases):
    (run,) = releases.serve()
    deployment = releases.request("GET", f"/perdure/invocations/{run.id}")["deployment"]
    releases.request("DELETE", f"/deployments/{deployment}?force=true")
    (finding,) = releases.check()
    assert finding.remedy.endswith(f"resume {run.id} --deployment latest")


def test_definition_can_go_only_after_a_complete_check_of_deployed_code(releases):
    releases.serve(purchases=2)
    current, previous = releases.advise(body="await audit()", **KEPT).definitions
    assert (current.invocations, previous.invocations, previous.can_go) == (0, 2, False)
    assert releases.advise(**KEPT).definitions[1].text == "Shop/buy: buy_v1 can be deleted."
    for obstacle in ({"sample": 1}, {"running": RunningCode.OTHER}, {"result": "int"}):
        assert not releases.advise(**KEPT, **obstacle).definitions[1].can_go


def test_guard_goes_in_two_steps(releases):
    guarded = f'if changed("audit"): await audit()\n{BODY}'
    retired = f'changed("audit", retired=True)\nawait audit()\n{BODY}'
    releases.serve(body=guarded)
    assert releases.advise(body=guarded).guards[0].can_go
    assert not releases.advise(RunningCode.OTHER, body=guarded).guards[0].can_go
    assert not releases.advise(body=retired).guards[0].can_go
    unreached = releases.advise(body=f'{guarded}\nif not item: changed("other", retired=True)')
    assert unreached.guards[1].can_go
    (finding,) = releases.check(body=f"await audit()\n{BODY}")
    assert 'changed("audit", retired=True)' in finding.remedy


def test_other_hash_seeds_are_tried_only_if_a_set_may_be_the_cause(releases):
    releases.serve()
    findings = releases.check(body="await audit()")
    assert not find_suspects(findings, [releases.file], is_deployed=False)
    assert find_suspects(findings, [releases.file], is_deployed=True)
    findings = releases.check(body="for _ in {'a', 'b'}: await audit()")
    assert find_suspects(findings, [releases.file], is_deployed=False)


HOSTILE = "a\"); print('b\\\x1b]0;title\x07\x9b\u202e\r\n forged"


@pytest.mark.parametrize("is_isolated", [False, True])
def test_stored_text_is_escaped(releases, is_isolated):
    text = repr(HOSTILE)
    send, wait = f"Cart({text}).fill.send()", f"await signal({text}, bool)"
    first = {
        "options": f"(name={text})",
        "body": f"{BODY}; {send}; {wait}",
        "fields": f'note = state("", name={text}); parts = mapping(str, prefix={text} + "/")',
    }
    releases.serve(**first)
    for edit in [
        {"options": ""},
        {"body": BODY},
        {"body": f"{BODY}; {send}"},
        {"body": first["body"].replace("900", "1")},
        {"body": f"{BODY}; raise ValueError({text})"},
        {"body": f"raise TerminalError({text})"},
        {"fields": first["fields"].replace("(str", "(int")},
        {"fields": 'note = state(""); parts = mapping(str)'},
    ]:
        findings = releases.check(is_isolated=is_isolated, **first | edit)
        assert findings, edit
        for line in "\n".join(map(describe, findings)).split("\n"):
            assert line.isprintable() and not line.strip().startswith("forged"), edit
            assert "title" not in line or "forged" in line
    if not is_isolated:
        lines = [ast.parse(each.remedy.split("\n")[1].strip()).body for each in findings]
        assert [each.value.keywords[0].value.value for [each] in lines] == [f"{HOSTILE}/", HOSTILE]


@pytest.mark.parametrize(
    "remedy",
    [
        remedies.keep_service(HOSTILE),
        remedies.keep_class_name(HOSTILE, HOSTILE),
        remedies.retire_guard(HOSTILE),
        remedies.keep_old_branch(HOSTILE),
    ],
    ids=["service", "class", "guard", "branch"],
)
def test_suggested_code_contains_a_stored_name_as_a_literal(remedy):
    [statement] = ast.parse(dedent(remedy.partition("\n")[2])).body
    assert HOSTILE in [each.value for each in ast.walk(statement) if isinstance(each, ast.Constant)]


def deployment_of(program, *services):
    listed = [{"name": each} for each in services]
    return {"id": program, "metadata": {PROGRAM: program}, "services": listed}


def test_dropped_services_are_those_of_the_same_program(releases):
    app = App(releases.load()["shop"])

    def find(*deployments):
        return find_dropped_services(app, "shop", [], [*deployments])

    assert find(deployment_of("shop", "Store"), deployment_of("mail", "Mail")) == {"Store"}
    assert find(deployment_of("old-name", "Shop", "Cart")) == {"Cart"}
    assert not find(deployment_of("monolith", "Shop", "Mail"), deployment_of("shop", "Shop"))


def test_running_code_is_judged_by_the_workers_of_the_same_services(releases):
    app = releases.load()["app"]
    deployments = [deployment_of("shop", "Shop"), deployment_of("mail", "Mail")]

    def find(*versions):
        workers = [{"deployment": "shop", "version": each} for each in versions]
        workers.append({"deployment": "mail", "version": "9"})
        return find_running_code(app, "2", deployments, workers).value

    assert [find(), find("2", "2+Shop"), find("1", "2")] == ["unknown", "same", "other"]


def test_report_escapes_the_names_of_skipped_values(releases, monkeypatch, capsys):
    monkeypatch.setattr(state_scan, "VALUE_BYTES_MAX", 1)
    fields = f'note = state("", name={HOSTILE!r}); parts = mapping(str)'
    releases.serve(purchases=0, carts=1, fields=fields)
    leftovers = releases.advise(fields=fields)
    failures = FailureCheck(releases.checker.app)
    show_summary(Report([], [], leftovers, releases.checker.counts, releases.coverage, failures))
    assert r"title\x07\x9b\u202e\r\n forged in Cart/secret" in capsys.readouterr().err


def _serve_accounts(function, previous=None):
    accounts = Service("Accounts", elsewhere=True)
    declared = accounts.handler(name="clean_up")(function)
    if previous is not None:
        declared.previous(previous)
    return App(accounts), declared


async def _with_dry_run(days: int, dry_run: bool = False) -> None: ...
async def _with_preview(days: int, preview: bool = False) -> None: ...
async def _with_both(days: int, dry_run: bool = False, preview: bool = False) -> None: ...


def test_renamed_argument_breaks_callers_and_schedules(releases):
    app, clean_up = _serve_accounts(_with_dry_run)
    releases.durable.serve(app)
    releases.durable.client.schedules.create("nightly", timedelta(days=1), clean_up, 90, True)
    services = releases.request("GET", "/services")["services"]

    def check(*definitions):
        app, _ = _serve_accounts(*definitions)
        checker = Checker(app)
        with guard.paused():
            releases.durable._do(check_server(checker, releases.durable._engine.admin))
        return [*find_changes(app, services, []), *checker.findings]

    change, schedule = check(_with_preview)
    assert "dry_run was removed and preview was added" in change.text
    assert "1 schedule can't run" in describe(schedule)
    assert not check(_with_both)
    assert not check(_with_preview, _with_dry_run)
