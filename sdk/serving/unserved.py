"""Explains why something that a program defines can't be called."""

from types import ModuleType

from perdure.sdk.api.handlers import Method, Object
from perdure.sdk.serving.app import App


def describe_empty_services(app: App) -> list[str]:
    """Returns a message for each service that has no handlers."""
    return [
        f"{name} has no handlers. Decorate a function with @<service>.handler, as in "
        "@shop.handler. A plain @handler is for methods of objects and workflows"
        for name, service in app.services.items()
        if not service.handlers
    ]


def describe_unserved_classes(module: ModuleType) -> list[str]:
    """Returns a message for each class of a module that lacks its base class or its handlers.

    Classes with subclasses are left out, because they may be mixins.
    """
    messages = []
    for kind in list(vars(module).values()):
        # ``isinstance`` would evaluate lazy proxies, such as Django's settings.
        if not issubclass(type(kind), type) or kind.__module__ != module.__name__:
            continue
        if type.__subclasses__(kind):
            continue
        name = kind.__name__
        if issubclass(kind, Object):
            if not kind.handlers:
                messages.append(f"{name} has no handlers. Decorate its methods with @handler")
        elif any(type(member) is Method for member in vars(kind).values()):
            messages.append(
                f"{name} has methods with @handler, but doesn't inherit from Object or Workflow. "
                f"Write `class {name}(Object)`"
            )
    return messages
