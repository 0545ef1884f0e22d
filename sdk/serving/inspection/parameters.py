"""Pairs the arguments of a step or call with the names of its parameters."""

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import MethodType
from typing import Any

from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.steps import Step
from perdure.sdk.protocol.fingerprints import find_bound_values
from perdure.sdk.serving.inspection.recorder import ReplayedCommand
from perdure.sdk.serving.inspection.values import HIDDEN


def name_arguments(command: ReplayedCommand) -> dict[str, Any]:
    """Returns the arguments of a replayed step or call, keyed by parameter name.

    For a step, this includes data that it receives implicitly, through a ``partial``, a bound
    ``self`` or closure variables.
    """
    if command.target is None:
        return command.kwargs
    if isinstance(command.target, Handler):
        return _name_call_arguments(command.target, command.args, command.kwargs)
    return _name_step_arguments(command.target, command.args, command.kwargs)


def _name_call_arguments(
    handler: Handler[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> dict[str, Any]:
    arguments = handler.signature.signature.bind(*args, **kwargs).arguments
    for name, codec in handler.signature.arguments.items():
        # The caller may pass a dictionary in place of a model that has a secret.
        if codec.has_secret and isinstance(arguments.get(name), dict):
            arguments[name] = HIDDEN
    return arguments


def _name_step_arguments(
    step: Step[Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> dict[str, Any]:
    function = step.function
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    carries_values = bool(find_bound_values(function, step.scope))
    for signature in _find_signatures(function, step.options.once):
        try:
            bound = signature.bind(*args, **kwargs)
        except TypeError:
            continue
        if not carries_values:
            return bound.arguments
        if isinstance(function, MethodType):
            return {"self": function.__self__} | bound.arguments
        bound.apply_defaults()
        return bound.arguments | _find_captured(function, step)
    # The arguments don't match the signature, which may be the bug under investigation.
    return {f"argument {number}": value for number, value in enumerate(args, 1)} | kwargs


def _find_signatures(function: Callable[..., Any], once: object) -> list[inspect.Signature]:
    """Returns the candidate signatures for a step's arguments, most likely first.

    A step with the ``once`` option may have two: without and with its database connection. The SDK
    usually supplies that argument. Returns an empty list if ``function`` has no signature.
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # some built-in functions have none
        return []
    parameters = [*signature.parameters.values()]
    at = 1 if parameters and parameters[0].name in ("self", "cls") else 0
    if once is None or len(parameters) <= at:
        return [signature]
    # A `once` step receives its connection from the SDK, except in Django.
    without_connection = signature.replace(parameters=parameters[:at] + parameters[at + 1 :])
    is_django = str(getattr(getattr(once, "func", once), "__module__", "")).startswith("django.")
    return [signature] if is_django else [without_connection, signature]


def _find_captured(function: Any, step: Step[Any, Any]) -> dict[str, Any]:
    """Returns the variables that a nested step function captures from its handler, by name."""
    captured = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if step.scope is not None and name in step.scope.co_cellvars:
            with suppress(ValueError):  # the variable has no value yet
                captured[name] = cell.cell_contents
    return captured
