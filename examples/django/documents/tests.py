"""The ``durable`` fixture runs handlers in memory, with virtual time and the test database."""

from datetime import timedelta

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.utils import timezone

from documents.models import Document
from documents.tasks import Analysis, analyze_page, consume
from perdure.django import client as perdure

pytestmark = pytest.mark.django_db

TEXT = b"Green leaves, black leaves.\fWater boils."


@pytest.fixture
def upload(client, durable, django_capture_on_commit_callbacks):
    """Posts files to the view. The test's transaction never commits, so this simulates a commit."""

    def upload(*contents):
        files = [SimpleUploadedFile("tea.txt", content) for content in contents]
        with django_capture_on_commit_callbacks(execute=True):
            return client.post("/documents/", {"file": files})

    return upload


@pytest.fixture
def process(client, upload):
    """Uploads a file, waits for the pipeline, and returns the response of the status view."""

    def process(content):
        [pk] = upload(content).json()["ids"]
        perdure.invocation(consume, Document.objects.get(pk=pk).invocation_id).result()
        return client.get(f"/documents/{pk}/").json()

    return process


def test_upload_is_analyzed(process):
    report = process(TEXT)

    assert report["status"] == "done"
    assert report["pages"] == [
        {"number": 1, "word_count": 4, "keywords": ["leaves", "green", "black"], "error": ""},
        {"number": 2, "word_count": 2, "keywords": ["water", "boils"], "error": ""},
    ]


def test_rolled_back_upload_starts_nothing(upload):
    response = upload(TEXT, b"")

    assert response.status_code == 400
    assert not Document.objects.exists()
    assert perdure.sent == []


def test_unreadable_page_does_not_fail_the_others(process):
    report = process(b"One\f\xff\fThree")

    assert report["status"] == "done"
    assert [page["error"] for page in report["pages"]] == ["", "UnicodeDecodeError", ""]


def test_slow_page_gets_three_attempts(process, durable):
    attempts = durable.stub(analyze_page, Analysis(), fails=[TimeoutError()] * 3)

    report = process(b"One")

    assert len(attempts.calls) == 3
    assert [page["error"] for page in report["pages"]] == ["TimeoutError"]


def test_pages_are_stored_once_after_any_crash(durable):
    document = Document.objects.create(content=TEXT)

    for run in durable.crashes(consume, document.pk):
        assert run.result is None
        assert [page.number for page in document.pages.all()] == [1, 2]
        document.pages.all().delete()


def test_cancellation_leaves_a_final_status(durable):
    document = Document.objects.create(content=TEXT)

    for _ in durable.cancels(consume, document.pk):
        document.refresh_from_db()
        assert (document.status, document.pages.count()) in [("cancelled", 0), ("done", 2)]
        document.pages.all().delete()
        Document.objects.update(status="processing")


def test_expired_documents_are_deleted_nightly(durable):
    Document.objects.create(name="expired", status="done")
    Document.objects.create(name="unfinished")
    Document.objects.update(uploaded_at=timezone.now() - timedelta(days=31))
    Document.objects.create(name="recent", status="done")

    durable.run_schedules()
    durable.advance(days=1)

    assert {document.name for document in Document.objects.all()} == {"unfinished", "recent"}
