"""Stores objects in an S3-compatible bucket, using botocore from the `s3` extra."""

from __future__ import annotations

import base64
import hashlib
import os
import re
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from itertools import chain
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.base.extras import missing_extra
from kvstore.extensions.backups.objects import (
    MAX_READERS,
    BackupError,
    MissingObjectError,
    UnavailableObjectError,
    UnreadableObjectError,
    split_stream,
)

try:
    import botocore.session
    from botocore.config import Config
    from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError, SSLError
    from botocore.parsers import ResponseParserError
    from urllib3.exceptions import HTTPError
except ImportError:
    raise BackupError(missing_extra("an S3 destination", "s3")) from None


_PART_BYTES: Final = 8 << 20
"""S3 allows 10,000 parts, so an object can have 78 GiB. Some servers require equal parts."""
_CONNECT_TIMEOUT_S: Final = 5
_READ_TIMEOUT_S: Final = 30
_ATTEMPTS: Final = 3
_BACKOFF_S: Final = 0.5
_READ_BYTES: Final = 64 << 10
"""A download that is interrupted loses at most this much."""
_SSE_ALGORITHMS: Final = ("AES256", "aws:kms", "aws:kms:dsse")
_TRANSFER_ERRORS: Final = (BotoCoreError, HTTPError, OSError)
_OUTAGES: Final = (429, 502, 503, 504)
_DENIALS: Final = ("AccessDenied", "InvalidObjectState", "KMS.DisabledException")
"""The errors that concern only one object. Any other may be an outage."""
_CREDENTIALS: Final = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
_NOT_S3: Final = "the response is not from an S3 server"
_REMEDIES: Final = {
    "NoSuchBucket": "create the bucket or correct its name",
    "AccessDenied": "check the credentials and the bucket's policy",
    "InvalidAccessKeyId": _CREDENTIALS,
    "SignatureDoesNotMatch": _CREDENTIALS,
}


class S3Store:
    """An `ObjectStore`. Credentials and the region come from the standard AWS sources."""

    def __init__(self, url: str, endpoint: str = "", sse: str = "", kms_key_id: str = "") -> None:
        self._url = url
        self._endpoint = endpoint
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = prefix.strip("/") + "/" if prefix.strip("/") else ""
        if not re.fullmatch(r"[A-Za-z0-9._-]{1,255}", self._bucket):
            # The value is not shown, because it may contain credentials.
            raise BackupError(
                "invalid bucket name in the backup destination; specify s3://BUCKET/PREFIX, "
                "without a host or credentials"
            )
        if endpoint and not _is_http_url(endpoint):
            raise BackupError(
                "invalid S3 endpoint; specify http://HOST:PORT or https://HOST:PORT, without "
                "credentials"
            )
        if sse and sse not in _SSE_ALGORITHMS:
            raise BackupError(
                f"invalid S3 server-side encryption {sse!r}; specify one of "
                + ", ".join(_SSE_ALGORITHMS)
            )
        if kms_key_id and not sse.startswith("aws:kms"):
            raise BackupError(
                "a KMS key ID is set, but S3 server-side encryption does not use KMS; set it to "
                "aws:kms, or remove the key ID"
            )
        headers = {"ServerSideEncryption": sse, "SSEKMSKeyId": kms_key_id}
        self._sse = {name: value for name, value in headers.items() if value}

    @cached_property
    def _client(self) -> Any:
        # Created on first use, because looking for credentials can block.
        config = Config(
            connect_timeout=_CONNECT_TIMEOUT_S,
            read_timeout=_READ_TIMEOUT_S,
            max_pool_connections=MAX_READERS,
            retries={"mode": "standard", "total_max_attempts": _ATTEMPTS},
            # Many S3-compatible servers lack the newer checksums, but all accept Content-MD5.
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
        )
        # Unlike the AWS CLI and the other SDKs, botocore reads only AWS_DEFAULT_REGION.
        region = os.environ.get("AWS_REGION") or None
        return botocore.session.Session().create_client(
            "s3", region_name=region, endpoint_url=self._endpoint or None, config=config
        )

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        parts = (part for part, _ in split_stream(chunks, _PART_BYTES))
        first = next(parts)
        with self._errors(f"write {name} to"):
            if len(first) < _PART_BYTES:
                self._client.put_object(**self._key(name), **self._sse, **_body(first))
                return
            upload = self._key(name)
            created = self._client.create_multipart_upload(**upload, **self._sse)
            if "UploadId" not in created:
                raise ValueError(_NOT_S3)
            upload["UploadId"] = created["UploadId"]
            try:
                uploaded = []
                for number, part in enumerate(chain([first], parts), 1):
                    response = self._client.upload_part(**upload, PartNumber=number, **_body(part))
                    uploaded.append({"PartNumber": number, "ETag": response["ETag"]})
                self._complete(name, upload, uploaded)
            except BaseException:
                with suppress(BotoCoreError, ClientError):
                    self._client.abort_multipart_upload(**upload)
                raise

    def _complete(self, name: str, upload: dict[str, str], parts: list[dict[str, Any]]) -> None:
        try:
            self._client.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        except ClientError:
            # If the response was lost, the retry finds no upload, although the object exists.
            if name not in self.names():
                raise

    def get(self, name: str) -> Generator[bytes]:
        """Resumes an interrupted download, because botocore retries only until the body starts."""
        position = failures = 0
        with self._errors(f"read {name} from", UnreadableObjectError):
            while True:
                rest = {"Range": f"bytes={position}-"} if position else {}
                response = self._client.get_object(**self._key(name), **rest)
                try:
                    with closing(response["Body"]) as body:
                        for chunk in body.iter_chunks(_READ_BYTES):
                            position, failures = position + len(chunk), 0
                            yield chunk
                    return
                except _TRANSFER_ERRORS:
                    failures += 1
                    if failures >= _ATTEMPTS:
                        raise
                time.sleep(_BACKOFF_S * (failures - 1))

    def names(self) -> list[str]:
        return [name for name, _ in self._list("list_objects_v2", "Contents")]

    def delete(self, name: str) -> None:
        with suppress(MissingObjectError), self._errors(f"delete {name} from"):
            self._client.delete_object(**self._key(name))

    def unfinished(self) -> list[str]:
        return [name for name, _ in self._uploads()]

    def abort(self, name: str) -> None:
        for each, upload in self._uploads():
            if each == name:
                with suppress(MissingObjectError), self._errors(f"abort the upload of {name} to"):
                    self._client.abort_multipart_upload(
                        **self._key(name), UploadId=upload["UploadId"]
                    )

    def _uploads(self) -> list[tuple[str, Any]]:
        try:
            return self._list("list_multipart_uploads", "Uploads")
        except MissingObjectError:  # rclone's response until the bucket's first multipart upload
            return []

    def _key(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    def _list(self, operation: str, field: str) -> list[tuple[str, Any]]:
        with self._errors("list"):
            paginator = self._client.get_paginator(operation)
            pages = list(
                paginator.paginate(Bucket=self._bucket, Prefix=self._prefix, Delimiter="/")
            )
            if field == "Contents" and pages[0].keys() == {"ResponseMetadata"}:
                raise ValueError(_NOT_S3)
            return [
                (entry["Key"].removeprefix(self._prefix), entry)
                for page in pages
                for entry in page.get(field, ())
            ]

    @contextmanager
    def _errors(self, action: str, kind: type[BackupError] = BackupError) -> Iterator[None]:
        """Converts errors. `kind` is for the server's rejections, unless it is overloaded."""
        failed = f"cannot {action} {self._url}"
        try:
            yield
        except ClientError as error:
            details = error.response.get("Error", {})
            code = details.get("Code", "")
            reason = f"{failed}: {details.get('Message') or 'request failed'} ({code})"
            if code in ("NoSuchKey", "NoSuchUpload"):
                raise MissingObjectError(reason) from None
            remedy = _REMEDIES.get(code, "check the S3 endpoint, the region and the server's log")
            if code == "AccessDenied" and action.startswith("write"):
                remedy += ", which may require --backup-s3-sse (--s3-sse for `snapshot save`)"
            status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
            if kind is UnreadableObjectError and code not in _DENIALS:
                kind = UnavailableObjectError
            raise (BackupError if status in _OUTAGES else kind)(f"{reason}; {remedy}") from None
        except NoCredentialsError:
            raise BackupError(f"{failed}: no credentials found; {_CREDENTIALS}") from None
        except SSLError as error:
            raise BackupError(
                f"{failed}: {error}; check the S3 endpoint, or set AWS_CA_BUNDLE for a private CA"
            ) from None
        except (*_TRANSFER_ERRORS, ResponseParserError, ValueError) as error:
            raise BackupError(
                f"{failed}: {error}; check the S3 endpoint and the AWS settings"
            ) from None


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_address = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return url.scheme in ("http", "https") and has_address and "@" not in url.netloc


def _body(data: bytes) -> dict[str, object]:
    digest = hashlib.md5(data, usedforsecurity=False).digest()
    return {"Body": data, "ContentMD5": base64.b64encode(digest).decode()}
