"""Connects pydantic-ai to the scripted provider."""

import anthropic
import openai
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider


def make_model(url, api="chat", max_retries=0):
    library = anthropic if api == "anthropic" else openai
    http = library.DefaultAsyncHttpxClient(verify=False)  # certificates are slow to load
    client = library.AsyncClient(
        base_url=url, api_key="test", max_retries=max_retries, http_client=http
    )
    if api == "anthropic":
        return AnthropicModel(
            "claude-sonnet-4-6", provider=AnthropicProvider(anthropic_client=client)
        )
    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind("gpt-4o", provider=OpenAIProvider(openai_client=client))
