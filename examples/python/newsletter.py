"""Debouncing and batching: ``perdure dev examples/python/newsletter.py``.

curl localhost:8080/perdure/send/Search/reindex --json '{"doc": "a", "text": "first"}'
curl localhost:8080/perdure/send/Search/reindex --json '{"doc": "a", "text": "second"}'
curl localhost:8080/Newsletter/subscribe --json '"ada@example.org"'
"""

from perdure import Gather, Service, step

search = Service("Search")
mail = Service("Mail")
newsletter = Service("Newsletter")


@search.handler(gather=Gather(quiet="5s", at_most="1m", by="{input:/doc}", overlap=False))
async def reindex(doc: str, text: str) -> None:
    """Runs with the latest text once a document has been unchanged for 5 seconds.

    A run waits for the previous one, so a retry can't overwrite a newer text.
    """
    await store(f"{doc}: {text}")


@mail.handler(gather=Gather(count=100, within="2s"))
async def send(addresses: list[str]) -> int:
    """Sends up to 100 emails in a single request to the provider."""
    await store(f"mails to {', '.join(addresses)}")
    return len(addresses)


@newsletter.handler
async def subscribe(address: str) -> str:
    """Waits until the batch that contains this email has been sent."""
    count = await send([address])
    return f"one of {count} mails"


@step
async def store(line: str) -> None:
    """A real application would call the search index or the email provider here."""
    print(line)
