"""The S3 store reports credentials that are missing or expired, and uses them once they arrive."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from botocore.utils import ContainerMetadataFetcher
from tests.storage.scripted_s3 import ScriptedS3, scripted_s3

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.storage.object_store import ABSENT
from perdure.storage.s3_store import S3Store

pytestmark = pytest.mark.slow

PAST, FUTURE = "2001-01-01T00:00:00Z", "2201-01-01T00:00:00Z"
KEYS = "[default]\naws_access_key_id = {}\naws_secret_access_key = secret\n"
ROLE = f"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>late</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>
<SessionToken>token</SessionToken><Expiration>{FUTURE}</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[ScriptedS3]:
    with scripted_s3(monkeypatch) as server:
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"{server.url}/sts/")
        yield server


def document(access_key: str, expiration: str = FUTURE) -> str:
    """Returns credentials as a container endpoint or a credential process provides them."""
    secrets = dict.fromkeys(("SecretAccessKey", "Token", "SessionToken"), "secret")
    return json.dumps({"Version": 1, "AccessKeyId": access_key, "Expiration": expiration} | secrets)


def key_used_by(store: S3Store, s3: ScriptedS3) -> str:
    store.put(f"k{len(s3.objects)}", b"", ABSENT)
    return s3.requests[-1].access_key


@pytest.mark.parametrize("name", ["AWS_PROFILE", "AWS_CA_BUNDLE", "AWS_DEFAULTS_MODE"])
def test_empty_variable_counts_as_unset(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    (tmp_path / "credentials").write_text(KEYS.format("default"))
    monkeypatch.setenv(name, "")
    assert key_used_by(s3.open(), s3) == "default"


def test_profile_is_used_alongside_an_empty_variable(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "credentials").write_text(KEYS.format("named").replace("default", "shop"))
    monkeypatch.setenv("AWS_DEFAULT_PROFILE", "")
    monkeypatch.setenv("AWS_PROFILE", "shop")
    assert key_used_by(s3.open(), s3) == "named"


def test_credentials_file_arrives_late(s3: ScriptedS3, tmp_path: Path) -> None:
    store = s3.open()
    with pytest.raises(ObjectStoreRefused, match="Unable to locate credentials"):
        key_used_by(store, s3)
    (tmp_path / "credentials").write_text(KEYS.format("late"))
    assert key_used_by(store, s3) == "late"


def test_credentials_file_disappears_during_rotation(s3: ScriptedS3, tmp_path: Path) -> None:
    store, file = s3.open(), tmp_path / "credentials"
    file.write_text(KEYS.format("old"))
    assert key_used_by(store, s3) == "old"
    file.unlink()
    assert key_used_by(store, s3) == "old"
    s3.before = lambda request: 403 if request.access_key == "old" else None
    for _ in range(2):
        with pytest.raises(ObjectStoreRefused):
            key_used_by(store, s3)
    file.write_text(KEYS.format("new"))
    assert key_used_by(store, s3) == "new"


def test_web_identity_arrives_late(
    s3: ScriptedS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/backup")
    store = s3.open()
    with pytest.raises(ObjectStoreUnavailable, match="credentials"):
        key_used_by(store, s3)
    (tmp_path / "token").write_text("a token")
    # This response from the token service doesn't mean that the object is missing.
    s3.pages["/sts/"] = 404, "<ErrorResponse><Error><Code>NotFound</Code></Error></ErrorResponse>"
    with pytest.raises(ObjectStoreRefused, match="credentials"):
        store.get("k")
    s3.pages["/sts/"] = 200, ROLE
    assert key_used_by(store, s3) == "late"


@pytest.mark.parametrize(
    ("status", "error"), [(503, ObjectStoreUnavailable), (200, ObjectStoreRefused)]
)
def test_container_endpoint_starts_late(
    s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch, status: int, error: type[Exception]
) -> None:
    monkeypatch.setattr(ContainerMetadataFetcher, "SLEEP_TIME", 0)
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{s3.url}/role")
    store, s3.pages["/role"] = s3.open(), (status, "{}")
    with pytest.raises(error, match="credentials"):
        key_used_by(store, s3)
    s3.pages["/role"] = 200, document("late")
    assert key_used_by(store, s3) == "late"


def test_expired_credentials_are_refused(s3: ScriptedS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "old")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", PAST)
    with pytest.raises(ObjectStoreRefused, match="expired"):
        s3.open().get("k")


def test_store_recovers_from_failed_refreshes(s3: ScriptedS3, tmp_path: Path) -> None:
    store, output = s3.open(), tmp_path / "output"
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {output}\n")
    # botocore refreshes credentials for every request during their last ten minutes.
    output.write_text(document("old", (datetime.now(UTC) + timedelta(minutes=9)).isoformat()))
    assert key_used_by(store, s3) == "old"
    for text in (document("old", PAST), "not JSON"):
        output.write_text(text)
        with pytest.raises(ObjectStoreRefused, match="credentials"):
            key_used_by(store, s3)
    output.unlink()
    with pytest.raises(ObjectStoreUnavailable, match="credentials"):
        key_used_by(store, s3)
    output.write_text(document("new"))
    assert key_used_by(store, s3) == "new"
