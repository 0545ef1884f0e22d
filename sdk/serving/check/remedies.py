"""The advice that ends each finding: what to write so that the check passes.

A journal shows where the code diverges, but not what the developer meant. A remedy for a specific
edit therefore states its condition, and is followed by one that works for any edit.
"""

import re
from keyword import iskeyword
from typing import Any

from perdure.core.escaping import escape
from perdure.sdk.api.handlers import Handler, ServiceLike


def keep_definition(handler: Handler[..., Any], lead: str = "Keep") -> str:
    """Suggests a previous definition, which is a remedy for any edit of a handler's body."""
    name = getattr(handler.function, "__name__", handler.name)
    taken = {each.function.__name__ for each in handler.previous_definitions}
    names = (f"{name}_v{number}" for number in range(1, len(taken) + 2))
    return format_remedy(
        f"{lead} the old definition directly below the new one:",
        f"@{name}.previous",
        f"{'async ' if handler.is_async else ''}def {next(n for n in names if n not in taken)}"
        "(...):  # the old parameters",
        "    ...  # the old body, which must call the old helper functions",
    )


def keep_old_values(handler: Handler[..., Any]) -> str:
    return keep_definition(
        handler, "If you changed these values and later code relies on the change, keep"
    )


def keep_wait(handler: Handler[..., Any]) -> str:
    guard = format_remedy(
        "If you added code before the wait, guard it:",
        'if changed("NAME"):',
        "    ...  # the new code",
    )
    return f"{guard}\n{keep_definition(handler, 'Otherwise, keep')}"


def keep_order(handler: Handler[..., Any]) -> str:
    accept = format_remedy(
        "If the recorded results are still valid, accept them once an invocation has stopped:",
        "perdure invocations resume ID --accept-arguments",
    )
    return f"{accept}\n{keep_definition(handler, 'Otherwise, keep')}"


def guard_added_step(handler: Handler[..., Any], step: str, taken: set[str]) -> str:
    name = _name_guard("add", step, taken)
    return format_remedy(
        f"If you added {step}, guard it:",
        f"if changed({quote(name)}):",
        f"    {_call(handler, step)}",
    )


def guard_removed_step(handler: Handler[..., Any], step: str, taken: set[str]) -> str:
    name = _name_guard("remove", step, taken)
    return format_remedy(
        f"If you removed {step}, keep it for the invocations that have run it:",
        f"if not changed({quote(name)}):",
        f"    {_call(handler, step)}",
    )


def guard_moved_step(handler: Handler[..., Any], step: str, taken: set[str]) -> str:
    name = _name_guard("move", step, taken)
    return format_remedy(
        f"If you moved {step}, guard both places with one name:",
        f"if not changed({quote(name)}):",
        f"    {_call(handler, step)}  # where it was",
        f"if changed({quote(name)}):",
        f"    {_call(handler, step)}  # where it is now",
    )


def keep_step_name(old: str, new: str) -> str:
    advice = f"If you renamed {old} to {new}, keep its recorded name:"
    return format_remedy(advice, f"@step(name={quote(old)})")


def keep_class_name(module: str, name: str) -> str:
    advice = f"If you renamed or moved {name}, keep its recorded name in the body of the class:"
    return format_remedy(advice, f"__module__, __qualname__ = {quote(module)}, {quote(name)}")


def retire_guard(name: str) -> str:
    advice = "If you removed the guard and kept its new branch, put this line in its place:"
    return format_remedy(advice, f"changed({quote(name)}, retired=True)")


def keep_old_branch(name: str) -> str:
    advice = "If you removed the guard's old branch, restore it:"
    return format_remedy(advice, f"if not changed({quote(name)}):", "    ...  # the old branch")


def keep_handler_name(service: ServiceLike, handler: str) -> str:
    variable = _to_identifier(service.service_name).lower()
    decorator = "handler" if isinstance(service, type) else f"{variable}.handler"
    advice = "Restore the handler or, if you renamed it, keep its registered name:"
    return format_remedy(advice, f"@{decorator}(name={quote(handler)})")


def keep_service(service: str) -> str:
    return format_remedy(
        "Keep the service's name and kind. To move it, deploy the other program first:",
        f"Service({quote(service)})  # or: class Renamed(Object, name={quote(service)})",
    )


def accept_old_result(source: str) -> str:
    return format_remedy(
        "Give new fields a default, or declare a type that also accepts the recorded result:",
        f"def {_to_identifier(source)}(...) -> NewType | OldType:",
    )


def accept_old_state(attribute: str = "field", *, is_mapping: bool = False) -> str:
    declaration = ": State[NewType | OldType] = state(...)"
    return format_remedy(
        "Give new fields a default, or declare a type that also accepts the stored values:",
        attribute + (" = mapping(NewType | OldType)" if is_mapping else declaration),
    )


def keep_argument_names(handler: Handler[..., Any]) -> str:
    return keep_definition(handler, "Keep the old arguments until no caller passes them, or keep")


def accept_old_input(handler: Handler[..., Any]) -> str:
    return keep_definition(handler, "Give new arguments and fields a default, or keep")


def keep_state_name(attribute: str, stored: str, *, is_mapping: bool) -> str:
    declaration = "mapping(..., prefix=" if is_mapping else "state(..., name="
    advice = "If you renamed the field, keep its stored name:"
    return format_remedy(advice, f"{attribute} = {declaration}{quote(stored)})")


def keep_old_field() -> str:
    return format_remedy(
        "If you renamed the field, keep the old one too, or its value will be lost:",
        "old_name: OldType | None = None  # if it is set, move it to the new field",
    )


def keep_codec() -> str:
    return format_remedy(
        "Give the program the codec and the keys with which the value was stored:",
        'app = App(codec=AesGcmCodec({"new": new_key, "old": old_key}))',
    )


def move_to_latest(invocation: str) -> str:
    return format_remedy(
        "Move each invocation to the latest deployment:",
        f"perdure invocations pause {invocation}",
        f"perdure invocations resume {invocation} --deployment latest",
    )


def finish_elsewhere() -> str:
    return format_remedy(
        "Let the invocation finish on its deployment, or cancel it:",
        "perdure invocations cancel ID",
    )


def fetch_again() -> str:
    return format_remedy("Fetch the journal again:", "perdure check PROGRAM --save DIRECTORY")


def fix_fault(page: str) -> str:
    return f"Fix this line before you deploy. The manual explains how under {page}."


def check_manually() -> str:
    return format_remedy("Run the check yourself:", "perdure check PROGRAM")


def format_remedy(advice: str, *code: str) -> str:
    """Returns a sentence, followed by indented lines of code."""
    return "\n    ".join(map(escape, [advice, *code]))


def quote(text: str) -> str:
    """Returns a Python literal for any text, in double quotes unless it contains some."""
    return repr(text) if '"' in text else f'"{repr(text)[1:-1]}"'


def _name_guard(verb: str, step: str, taken: set[str]) -> str:
    """Returns an unused name, since a guard would inherit the answer of an earlier namesake."""
    name = f"{verb}-{_to_slug(step)}"
    names = [name, *(f"{name}-{number}" for number in range(2, len(taken) + 2))]
    return next(each for each in names if each not in taken)


def _call(handler: Handler[..., Any], step: str) -> str:
    return f"{'await ' if handler.is_async else ''}{_to_identifier(step)}(...)"


def _to_identifier(name: str) -> str:
    identifier = re.sub(r"\W+", "_", name)
    return identifier if identifier.isidentifier() and not iskeyword(identifier) else "NAME"


def _to_slug(name: str) -> str:
    return re.sub(r"[\W_]+", "-", name).strip("-")
