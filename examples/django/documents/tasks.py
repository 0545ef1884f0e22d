"""The pipeline and its nightly cleanup. ``manage.py perdure`` serves every app's tasks module."""

import re
from collections import Counter
from dataclasses import asdict, dataclass, field
from datetime import timedelta

from django.conf import settings
from django.db import transaction
from django.utils import timezone

from documents.models import Document, Page
from perdure import prune_step_table
from perdure.django import task_options
from perdure.sync import Pending, Retry, Saga, Service, StepFailed, step

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task

RETENTION = timedelta(days=30)

pipeline = Service("Documents")


@dataclass
class Analysis:
    word_count: int = 0
    keywords: list[str] = field(default_factory=list)
    error: str = ""


@pipeline.handler
def consume(document_id: int) -> None:
    """Analyzes all pages in parallel. After a crash, only unfinished pages are analyzed again."""
    with Saga() as saga:
        saga.undo(mark_cancelled, document_id)
        page_count = count_pages(document_id)
        pages = [analyze_page.start(document_id, index) for index in range(page_count)]
        store_pages(document_id, [wait_for_page(page) for page in pages])


def wait_for_page(page: Pending[Analysis]) -> Analysis:
    """Returns a page's analysis or its error, so that one bad page doesn't fail the document."""
    try:
        return page.result()
    except StepFailed as error:
        return Analysis(error=error.exception_type)


@step
def count_pages(document_id: int) -> int:
    return len(Document.objects.get(pk=document_id).split_pages())


@step(process=True, timeout=60, retry=Retry(tries=3), final=UnicodeDecodeError)
def analyze_page(document_id: int, index: int) -> Analysis:
    """Runs in its own process, so a parser that hangs or crashes can't take the worker with it."""
    text = Document.objects.get(pk=document_id).split_pages()[index].decode()
    words = re.findall(r"\w+", text.lower())
    counts = Counter(word for word in words if len(word) > 4)
    return Analysis(len(words), [word for word, _ in counts.most_common(3)])


@step(once=transaction.atomic)
def store_pages(document_id: int, analyses: list[Analysis]) -> None:
    """Commits exactly once. An ordinary step could insert the pages again after a crash."""
    Page.objects.bulk_create(
        Page(document_id=document_id, number=number, **asdict(analysis))
        for number, analysis in enumerate(analyses, 1)
    )
    Document.objects.filter(pk=document_id).update(status=Document.Status.DONE)


@step
def mark_cancelled(document_id: int) -> None:
    unfinished = Document.objects.filter(pk=document_id, status=Document.Status.PROCESSING)
    unfinished.update(status=Document.Status.CANCELLED)


@task
@task_options(schedule="0 3 * * *")
def clean_up() -> None:
    """Deletes expired documents, and old rows of the table behind ``once``."""
    expired = Document.objects.filter(uploaded_at__lt=timezone.now() - RETENTION)
    expired.exclude(status=Document.Status.PROCESSING).delete()
    prune_step_table(transaction.atomic, older_than=RETENTION, admin_url=settings.PERDURE_ADMIN_URL)
