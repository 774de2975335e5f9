"""Tests the requests and errors that only Amazon S3 has. botocore's transport is replaced."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from botocore.awsrequest import AWSResponse
from urllib3 import HTTPResponse

from kvstore.extensions.backups.destination import open_destination
from kvstore.extensions.backups.manifest import new_name
from kvstore.extensions.backups.objects import (
    BackupError,
    UnavailableObjectError,
    UnreadableObjectError,
)
from kvstore.extensions.backups.s3 import S3Store
from tests.support.external.s3 import AWS_ENVIRONMENT

SESSION = (
    "<CreateSessionResult><Credentials><AccessKeyId>a</AccessKeyId>"
    "<SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken>"
    "<Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></CreateSessionResult>"
)
DIRECTORY_BUCKET = "backups--use1-az4--x-s3"
ACCOUNT = "123456789012"


class Transport:
    """Records the requests, and responds without using the network."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.headers: dict[str, str] = {}
        self.respond: Callable[[Any], tuple[int, str]] = lambda request: (
            200,
            SESSION if request.url.endswith("?session") else "",
        )

    def send(self, request: Any) -> AWSResponse:
        self.requests.append(request)
        status, text = self.respond(request)
        body = HTTPResponse(io.BytesIO(text.encode()), preload_content=False)
        return AWSResponse(request.url, status, self.headers, body)

    def reject(self, status: int, code: str) -> None:
        self.respond = lambda _request: (status, f"<Error><Code>{code}</Code></Error>")


@pytest.fixture
def transport(monkeypatch: pytest.MonkeyPatch) -> Transport:
    for name in ("AWS_ENDPOINT_URL", "AWS_PROFILE", "AWS_REGION"):
        monkeypatch.delenv(name, raising=False)
    for name, value in AWS_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    transport = Transport()
    monkeypatch.setattr("botocore.httpsession.URLLib3Session.send", transport.send)
    monkeypatch.setattr("kvstore.extensions.backups.s3._ATTEMPTS", 1)
    return transport


def store(bucket: str = "backups") -> S3Store:
    return S3Store(f"s3://{bucket}/a//b/", "", "", "", pytest.fail)


@pytest.mark.parametrize(
    ("bucket", "host_start", "has_md5"),
    [
        ("backups", "backups.s3.", True),
        (DIRECTORY_BUCKET, f"{DIRECTORY_BUCKET}.s3express-use1-az4.", False),
        ("point--use1-az4--xa-s3", "point--use1-az4--xa-s3.s3express-use1-az4.", False),
        (f"arn:aws:s3:us-east-1:{ACCOUNT}:accesspoint/point", f"point-{ACCOUNT}.s3-access", True),
        (
            f"arn:aws:s3-outposts:us-east-1:{ACCOUNT}:outpost/op-1/accesspoint/point",
            f"point-{ACCOUNT}.op-1.s3-outposts.",
            True,
        ),
    ],
)
def test_kinds_of_buckets(
    transport: Transport, bucket: str, host_start: str, has_md5: bool
) -> None:
    store(bucket).put("name", [b"data"])
    request = transport.requests[-1]
    url = urlsplit(request.url)
    assert url.netloc.startswith(host_start)
    assert (request.method, url.path) == ("PUT", "/a//b/name")
    assert ("Content-MD5" in request.headers) == has_md5


@pytest.mark.parametrize(
    ("status", "code", "kind", "remedy"),
    [
        (403, "AccessDenied", UnreadableObjectError, "bucket's policy"),
        (403, "InvalidObjectState", UnreadableObjectError, "archive"),
        (400, "KMS.DisabledException", UnreadableObjectError, "KMS key"),
        (400, "KMS.KMSInvalidStateException", UnreadableObjectError, "KMS key"),
        (400, "KMS.NotFoundException", UnreadableObjectError, "KMS key"),
        (400, "KMS.ThrottlingException", UnavailableObjectError, "server's log"),
        (503, "SlowDown", BackupError, "server's log"),
        (400, "ExpiredToken", BackupError, "renew"),
        (403, "RequestTimeTooSkewed", BackupError, "clock"),
    ],
)
def test_only_errors_of_one_object_let_a_restore_skip_it(
    transport: Transport, status: int, code: str, kind: type[BackupError], remedy: str
) -> None:
    transport.reject(status, code)
    with pytest.raises(BackupError, match=remedy) as caught:
        list(store().get("name"))
    assert type(caught.value) is kind


def test_a_denied_session_is_not_a_denied_object(transport: Transport) -> None:
    transport.reject(403, "AccessDenied")
    with pytest.raises(BackupError) as caught:
        list(store(DIRECTORY_BUCKET).get("name"))
    assert transport.requests[-1].url.endswith("?session")
    assert type(caught.value) is BackupError


def test_a_source_of_expired_credentials(
    transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", "2020-01-01T00:00:00Z")
    with pytest.raises(BackupError, match="the credentials have expired; renew"):
        store().names()
    assert transport.requests == []


@pytest.mark.parametrize("has_hidden_manifest", [False, True])
def test_a_backup_whose_manifest_was_deleted_by_mistake_keeps_its_versions(
    transport: Transport, has_hidden_manifest: bool
) -> None:
    name = new_name(1, 1000.0, 1)
    keys = [f"{name}.db.zst", *([f"{name}.json"] if has_hidden_manifest else [])]

    def respond(request: Any) -> tuple[int, str]:
        query = parse_qs(urlsplit(request.url).query, keep_blank_values=True)
        entries = [f"<Contents><Key>{keys[0]}</Key></Contents>"] if "list-type" in query else []
        entries += (
            f"<Version><Key>{key}</Key><VersionId>1</VersionId></Version>"
            for key in keys
            if "versions" in query and key.startswith(query["prefix"][0])
        )
        return 200, f"<Result>{''.join(entries)}</Result>"

    transport.respond, transport.headers = respond, {"x-amz-delete-marker": "true"}
    open_destination("s3://backups").remove_incomplete(cluster_id=1, before=2000.0)
    deleted = [urlsplit(each.url).query for each in transport.requests if each.method == "DELETE"]
    assert deleted == ([""] if has_hidden_manifest else ["", "versionId=1"])
