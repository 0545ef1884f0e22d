from django.core.exceptions import ValidationError
from django.core.files.uploadedfile import UploadedFile
from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_GET, require_POST

from documents.models import Document
from documents.tasks import consume
from perdure.django import client

MAX_PAGES = 50


@require_POST
def upload(request: HttpRequest) -> JsonResponse:
    """Accepts all of the request's files, or none of them."""
    if not (files := request.FILES.getlist("file")):
        return JsonResponse({"error": "No file was uploaded."}, status=400)
    try:
        with transaction.atomic():
            ids = [accept(file).pk for file in files]
    except ValidationError as error:
        return JsonResponse({"error": error.message}, status=400)
    return JsonResponse({"ids": ids}, status=202)


def accept(file: UploadedFile) -> Document:
    document = Document(name=file.name, content=file.read())
    if not document.content:
        raise ValidationError(f"{file.name} is empty.")
    if len(document.split_pages()) > MAX_PAGES:
        raise ValidationError(f"{file.name} has more than {MAX_PAGES} pages.")
    document.save()
    # The call is only sent if the transaction commits, but its ID is already known.
    document.invocation_id = client.send(consume, document.pk).id
    document.save(update_fields=["invocation_id"])
    return document


@require_GET
def status(request: HttpRequest, pk: int) -> JsonResponse:
    document = get_object_or_404(Document.objects.defer("content"), pk=pk)
    return JsonResponse(
        {
            "name": document.name,
            "status": document.status,
            "invocation_id": document.invocation_id,
            "pages": list(document.pages.values("number", "word_count", "keywords", "error")),
        }
    )
