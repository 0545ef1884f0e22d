"""The options that type checkers accept are the ones that exist at run time."""

import inspect

from perdure import Handler
from perdure.sdk.api.calls import CallKeywords
from perdure.sdk.steps.step_options import StepKeywords, StepOptions


def test_step_keywords_match_the_options():
    assert {*StepKeywords.__annotations__, "once"} == set(StepOptions.__struct_fields__)


def test_call_keywords_match_the_documented_signature():
    _, *options = inspect.signature(Handler.using).parameters.values()
    assert CallKeywords.__annotations__ == {each.name: each.annotation for each in options}
