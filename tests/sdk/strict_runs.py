"""Runs a function as a handler with the fixture's checks, but without its warnings summary."""

from perdure import Service
from perdure.embed.testing.durable import Durable


def run(function):
    service = Service("Jobs")
    handler = service.handler(function)
    with Durable() as durable:
        durable.serve(service)
        return durable.run(handler).result
