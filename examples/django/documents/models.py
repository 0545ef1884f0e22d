from django.db import models


class Document(models.Model):
    """An uploaded text file, with a form feed between pages."""

    class Status(models.TextChoices):
        PROCESSING = "processing"
        DONE = "done"
        CANCELLED = "cancelled"

    name = models.CharField(max_length=255)
    content = models.BinaryField()
    status = models.CharField(max_length=20, choices=Status, default=Status.PROCESSING)
    invocation_id = models.CharField(max_length=100, blank=True)
    uploaded_at = models.DateTimeField(auto_now_add=True)

    def split_pages(self) -> list[bytes]:
        return bytes(self.content).removesuffix(b"\f").split(b"\f")


class Page(models.Model):
    """The analysis of one page, or the reason why it failed."""

    document = models.ForeignKey(Document, models.CASCADE, related_name="pages")
    number = models.PositiveIntegerField()
    word_count = models.PositiveIntegerField()
    keywords = models.JSONField()
    error = models.TextField(blank=True)

    class Meta:
        ordering = ("number",)
