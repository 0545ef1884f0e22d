"""Makes the chain that a model builds for structured output durable, without changing it."""

from collections.abc import Callable
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.runnables import (
    Runnable,
    RunnableBinding,
    RunnableConfig,
    RunnableParallel,
    RunnableSequence,
    ensure_config,
)
from langchain_core.runnables.configurable import DynamicRunnable

from perdure.ai.langgraph_responses import is_legacy_invocation

Chain = Runnable[Any, Any]


def wrap_model(chain: Chain, wrap: Callable[[BaseChatModel], Chain]) -> Chain:
    """Returns a copy of a chain with ``wrap`` applied to the model that it starts with.

    Raises:
        LookupError: The chain doesn't start with a model.
    """
    match chain:
        case BaseChatModel():
            return wrap(chain)
        case RunnableBinding():
            return chain.model_copy(update={"bound": wrap_model(chain.bound, wrap)})
        case RunnableSequence():
            return chain.model_copy(update={"first": wrap_model(chain.first, wrap)})
        case RunnableParallel():
            return RunnableParallel({k: wrap_model(v, wrap) for k, v in chain.steps__.items()})
    raise LookupError(f"it starts with a {type(chain).__name__}")


def with_legacy(chain: Chain, build_legacy: Callable[[], Any], check: Callable[[], None]) -> Chain:
    """Returns a chain that switches to another sequence in invocations from earlier releases.

    ``check`` is called whenever the chain is used.
    """
    if not isinstance(chain, RunnableSequence):
        return _Versioned(default=chain, build_legacy=build_legacy, check=check)
    # The result must still be a sequence, because LangChain flattens those. An extra level would
    # change the order in which concurrent chains reach their steps.
    parser = RunnableSequence(*chain.steps[1:]) if chain.middle else chain.last
    return RunnableSequence(
        _Versioned(default=chain.first, build_legacy=lambda: build_legacy().first),
        _Versioned(default=parser, build_legacy=lambda: build_legacy().last, check=check),
    )


class _Versioned(DynamicRunnable[Any, Any]):
    default: Any
    build_legacy: Callable[[], Chain]
    check: Callable[[], None] | None = None

    def _prepare(self, config: RunnableConfig | None = None) -> tuple[Chain, RunnableConfig]:
        if self.check is not None:
            self.check()
        chain = self.build_legacy() if is_legacy_invocation() else self.default
        return chain, ensure_config(config)
