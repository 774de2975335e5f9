"""Stores objects in an S3-compatible bucket, using botocore from the `s3` extra."""

from __future__ import annotations

import base64
import hashlib
import os
import posixpath
import re
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager, closing, suppress
from functools import cached_property
from itertools import chain
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.base.extras import missing_extra
from kvstore.extensions.backups.objects import (
    MAX_READERS,
    BackupError,
    MissingObjectError,
    split_stream,
)

try:
    import botocore.session
    from botocore.config import Config
    from botocore.exceptions import BotoCoreError, ClientError

    from kvstore.extensions.backups.s3_errors import TRANSFER_ERRORS, converted_errors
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
_NOT_S3: Final = "the response is not from an S3 server"
_NAME: Final = r"[A-Za-z0-9._-]{1,255}"
_ACCESS_POINT: Final = (
    rf"arn:[a-z-]+:s3(?:-outposts)?:[a-z0-9-]*:\d{{12}}:(?:outpost[/:]{_NAME}[/:])?"
    rf"accesspoint[/:]{_NAME}"
)
_URL: Final = re.compile(rf"s3://(?P<bucket>{_ACCESS_POINT}|{_NAME})(?P<prefix>/.*)?", re.DOTALL)
_DIRECTORY_BUCKET_SUFFIXES: Final = ("--x-s3", "--xa-s3")
"""AWS reserves these for the names of directory buckets and of their access points."""


class S3Store:
    """An `ObjectStore`. Credentials and the region come from the standard AWS sources."""

    def __init__(
        self, url: str, endpoint: str, sse: str, kms_key_id: str, warn: Callable[[str], None]
    ) -> None:
        match = _URL.fullmatch(url)
        if match is None:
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
        self._url = url
        self._endpoint = endpoint
        self._warn = warn
        self._bucket = match["bucket"]
        self._prefix = _as_prefix(match["prefix"] or "")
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
            # Many S3-compatible servers lack the newer checksums, but accept Content-MD5.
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
                self._client.put_object(**self._key(name), **self._sse, **self._body(first))
                return
            upload = self._key(name)
            created = self._client.create_multipart_upload(**upload, **self._sse)
            if "UploadId" not in created:
                raise ValueError(_NOT_S3)
            upload["UploadId"] = created["UploadId"]
            try:
                uploaded = []
                for number, part in enumerate(chain([first], parts), 1):
                    response = self._client.upload_part(
                        **upload, PartNumber=number, **self._body(part)
                    )
                    uploaded.append({"PartNumber": number, "ETag": response["ETag"]})
                self._complete(name, upload, uploaded)
            except BaseException:
                with suppress(BotoCoreError, ClientError):
                    self._client.abort_multipart_upload(**upload)
                raise

    def _body(self, data: bytes) -> dict[str, object]:
        """Buckets with Object Lock require Content-MD5, and directory buckets reject it."""
        if self._bucket.endswith(_DIRECTORY_BUCKET_SUFFIXES):
            return {"Body": data}
        digest = hashlib.md5(data, usedforsecurity=False).digest()
        return {"Body": data, "ContentMD5": base64.b64encode(digest).decode()}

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
        with self._errors(f"read {name} from"):
            while True:
                rest = {"Range": f"bytes={position}-"} if position else {}
                response = self._client.get_object(**self._key(name), **rest)
                try:
                    with closing(response["Body"]) as body:
                        for chunk in body.iter_chunks(_READ_BYTES):
                            position, failures = position + len(chunk), 0
                            yield chunk
                    return
                except TRANSFER_ERRORS:
                    failures += 1
                    if failures >= _ATTEMPTS:
                        raise
                time.sleep(_BACKOFF_S * (failures - 1))

    def names(self) -> list[str]:
        return [name for name, _ in self._list("list_objects_v2", ("Contents",))]

    def delete(self, name: str, needed_by: str = "") -> None:
        with suppress(MissingObjectError), self._errors(f"delete {name} from"):
            if self._client.delete_object(**self._key(name)).get("DeleteMarker"):
                self._delete_versions(name, needed_by)

    def _delete_versions(self, name: str, needed_by: str) -> None:
        """Frees the space of an object that a versioned bucket has only hidden.

        A policy or Object Lock may forbid that on purpose, so a failure is not an error. The delete
        markers go last, because the object would otherwise reappear.
        """
        try:
            if needed_by and self._version_ids(needed_by, "Versions"):
                return
            for version_id in self._version_ids(name, "Versions", "DeleteMarkers"):
                with suppress(MissingObjectError), self._errors("delete a version from"):
                    self._client.delete_object(**self._key(name), VersionId=version_id)
        except BackupError as error:
            self._warn(
                f"{name} is deleted, but still takes space in the versioned bucket: {error}; allow "
                "s3:ListBucketVersions and s3:DeleteObjectVersion, or let a lifecycle rule expire "
                "noncurrent versions"
            )

    def _version_ids(self, name: str, *fields: str) -> list[str]:
        entries = self._list("list_object_versions", fields, name)
        return [entry["VersionId"] for each, entry in entries if each == name]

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
            return self._list("list_multipart_uploads", ("Uploads",))
        except MissingObjectError:  # rclone's response until the bucket's first multipart upload
            return []

    def _key(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    def _list(
        self, operation: str, fields: tuple[str, ...], start: str = ""
    ) -> list[tuple[str, Any]]:
        """Returns the entries whose names begin with `start`, with their names, field by field."""
        entries = self._list_prefix(operation, fields, self._prefix + start)
        cleaned = _as_prefix(posixpath.normpath(f"/{self._prefix}"))
        if not entries and cleaned != self._prefix:
            # Servers that store keys as paths resolve `//`, `.` and `..` in keys, but some do not
            # in a prefix. Any other server reports these names as missing when they are read.
            with suppress(BackupError):
                return self._list_prefix(operation, fields, cleaned + start)
        return entries

    def _list_prefix(
        self, operation: str, fields: tuple[str, ...], prefix: str
    ) -> list[tuple[str, Any]]:
        with self._errors("list"):
            paginator = self._client.get_paginator(operation)
            pages = list(paginator.paginate(Bucket=self._bucket, Prefix=prefix, Delimiter="/"))
            if "Contents" in fields and pages[0].keys() == {"ResponseMetadata"}:
                raise ValueError(_NOT_S3)
            return [
                (posixpath.basename(entry["Key"]), entry)
                for field in fields
                for page in pages
                for entry in page.get(field, ())
            ]

    def _errors(self, action: str) -> AbstractContextManager[None]:
        return converted_errors(action, self._url)


def _as_prefix(path: str) -> str:
    return path.strip("/") + "/" if path.strip("/") else ""


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_address = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return url.scheme in ("http", "https") and has_address and "@" not in url.netloc
