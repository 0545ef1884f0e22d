"""The subscriptions that ``manage.py perdure`` creates for a project's outboxes."""

from datetime import UTC, datetime

from tests.cli.fake_admin_server import serving

from perdure.cli.security.private_authority import issue, make_authority
from perdure.django.backend import Backend
from perdure.django.management.commands import perdure as command
from perdure.django.outbox_subscription import subscribe
from perdure.web.tls_files import certificate_of_server


def test_subscriber_uses_the_tls_options_of_the_backend(tmp_path, monkeypatch):
    now = datetime.now(UTC)
    authority = make_authority(now)
    issued = issue(authority, ["127.0.0.1"], now, 1)
    ca_file, certificate, key = (tmp_path / name for name in ("ca.pem", "node.pem", "node.key"))
    ca_file.write_bytes(authority.certificate)
    certificate.write_bytes(issued.certificate)
    key.write_bytes(issued.key)
    monkeypatch.setattr(command, "properties_of", lambda _: {})
    with serving(certificate_of_server(certificate, key).get()) as admin:
        options = {"admin_url": admin.url, "ca_file": ca_file}
        backend = Backend("default", {"OPTIONS": options})
        monkeypatch.setattr(command, "find_outboxes", lambda: [backend])
        monkeypatch.setattr("perdure.django.backend.find_outboxes", lambda: [backend])
        (outbox,) = command._read_outboxes()
        admin.documents["GET", f"/services/{outbox.handler.partition('/')[0]}"] = (200, {})
        admin.documents["PUT", f"/perdure/databases/{outbox.name}"] = (200, {})
        admin.documents["POST", "/subscriptions"] = (201, {})
        is_subscribed = subscribe(outbox, "public")
    assert is_subscribed
