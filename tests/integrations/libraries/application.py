"""A program that sets up its libraries on import, as real applications do.

``test_application`` runs it, and provides the addresses in the libraries' usual variables.
"""

import logging.config
import os
import threading

import numpy as np
import requests
import sentry_sdk
import structlog
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sqlalchemy import Column, MetaData, String, Table, create_engine
from sqlalchemy.orm import Session, sessionmaker

from perdure import Retry, Service, signal, step, step_table, sync

RELEASE = "first"
BANK_URL = os.environ["BANK_URL"]


def mask_card(logger, method, event):
    return event | {"card": "***"} if "card" in event else event


formatter = {
    "()": structlog.stdlib.ProcessorFormatter,
    "processors": [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        mask_card,
        structlog.dev.ConsoleRenderer(
            colors=True, exception_formatter=structlog.dev.plain_traceback
        ),
    ],
}
logging.config.dictConfig(
    {
        "version": 1,
        "formatters": {"masked": formatter},
        "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "masked"}},
        "root": {"handlers": ["console"], "level": "INFO"},
    }
)
structlog.configure(
    processors=[structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
    logger_factory=structlog.stdlib.LoggerFactory(),
)
log = structlog.get_logger()

sentry_sdk.init(
    integrations=[LoggingIntegration(event_level=logging.ERROR), SqlalchemyIntegration()],
    auto_enabling_integrations=False,  # they would import every framework that is installed
)

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("shop")

engine, metadata = create_engine(f"sqlite:///{os.environ['FOLDER']}/shop.db"), MetaData()
payments = Table("payments", metadata, Column("kind", String))
step_table(metadata)
metadata.create_all(engine)
sessions = sessionmaker(engine)

bank = requests.Session()
bank.get(f"{BANK_URL}/health")  # leaves a connection in the pool

jobs = Service("Jobs")


def book(db: Session, kind: str) -> str:
    with tracer.start_as_current_span(f"paying {kind}"):
        log.error(f"paying {kind}", card=os.environ["CARD"], unpicklable=threading.Lock())
        db.execute(payments.insert().values(kind=kind))
        assert (np.ones((200, 200)) @ np.ones((200, 200)))[0, 0] == 200
        return bank.post(f"{BANK_URL}/pay/{kind}").text


def pay(kind: str) -> str:
    with sessions.begin() as db:
        return book(db, kind)


async def pay_on_the_loop(kind: str) -> str:
    return pay(kind)


STEPS = {
    "async": step(pay_on_the_loop),
    "thread": step(pay),
    "once": step(book, once=sessions),
    "at-most-once": step(pay, at_most_once=True),
    "process": step(pay, process=True),
    "fork": step(pay, process="fork"),
}


@step(retry=Retry(tries=1))
def decline() -> None:
    raise ConnectionError("the bank is down")


@jobs.handler(inactivity_timeout=0.1)
async def buy(order: str) -> list[str]:
    with tracer.start_as_current_span("buying"):
        log.error("buying")
        receipts = [await each(kind) for kind, each in STEPS.items()]
    await signal("shipped", bool)
    return [*receipts, RELEASE]


@jobs.handler
def refund(order: str) -> None:
    log.warning("refunding", card=os.environ["CARD"])
    sync.wait(decline())


@jobs.handler
async def pid() -> int:
    return os.getpid()
