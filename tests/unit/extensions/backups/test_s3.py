"""Tests for S3 destinations against real servers."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from botocore.awsrequest import AWSResponse

from kvstore.extensions.backups.destination import Destination, open_destination
from kvstore.extensions.backups.manifest import new_name
from kvstore.extensions.backups.objects import BackupError, CorruptBackupError, MissingObjectError
from tests.support.command import kvstore
from tests.support.external.s3 import AWS_ENVIRONMENT, S3Server, s3_server
from tests.support.external.s3_proxy import Cut, s3_proxy
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.unit.extensions.backups.kit import NOON, read_backup, write_keys, write_snapshot

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["weed", "rclone"])
def server(request, tmp_path_factory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), request.param) as running:
        yield running


@pytest.fixture(autouse=True)
def _credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in AWS_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)


@pytest.fixture(scope="module")
def large(tmp_path_factory) -> Path:
    """A snapshot that needs three parts."""
    return write_snapshot(tmp_path_factory.mktemp("large") / "db", 18, 1 << 20)


def opened(server: S3Server, prefix: str, key_file: str = "") -> Destination:
    return open_destination(
        f"s3://{server.bucket}/{prefix}", s3_endpoint=server.endpoint, key_file=key_file
    )


def leftovers(server: S3Server, prefix: str) -> list[str]:
    where = {"Bucket": server.bucket, "Prefix": prefix + "/"}
    objects = server.client.list_objects_v2(**where).get("Contents", [])
    uploads = server.client.list_multipart_uploads(**where).get("Uploads", [])
    return [each["Key"] for each in objects + uploads]


def test_cleanup_works_before_the_first_multipart_upload(server) -> None:
    server.client.create_bucket(Bucket="unused")
    destination = open_destination("s3://unused", s3_endpoint=server.endpoint)
    destination.remove_incomplete(cluster_id=1, before=NOON)
    assert destination.backups() == []


def test_an_encrypted_multipart_backup_round_trips(server, large, tmp_path) -> None:
    destination = opened(server, "a b/ü+", write_keys(tmp_path / "keys", 1))
    assert destination.backups() == []
    stored = destination.store(large, cluster_id=1, time=NOON)
    assert destination.backups() == [stored]
    assert opened(server, "a b").backups() == opened(server, "").backups() == []
    assert read_backup(destination, stored) == large.read_bytes()
    destination.delete(stored)
    destination.delete(stored)
    assert leftovers(server, "a b/ü+") == []
    with pytest.raises(MissingObjectError):
        read_backup(destination, stored)


@pytest.mark.parametrize("prefix", ["empty//segment", "dot/./segment", "two/dots/../segment"])
def test_a_prefix_that_is_not_a_clean_path(server, tmp_path, prefix) -> None:
    destination = opened(server, prefix)
    stored = destination.store(write_snapshot(tmp_path / "db"), cluster_id=1, time=NOON)
    assert destination.backups() == [stored]
    destination.delete(stored)
    assert leftovers(server, prefix.partition("/")[0]) == []


def create_versioned_bucket(server: S3Server, name: str) -> None:
    server.client.create_bucket(Bucket=name)
    server.client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})


def versions(server: S3Server, bucket: str, field: str = "Versions") -> list[str]:
    return [
        each["Key"] for each in server.client.list_object_versions(Bucket=bucket).get(field, ())
    ]


@pytest.mark.parametrize("server", ["weed"], indirect=True)  # rclone has no versions.
def test_deleting_frees_the_space_in_a_versioned_bucket(server, tmp_path) -> None:
    create_versioned_bucket(server, "versioned")
    destination = open_destination("s3://versioned/a", s3_endpoint=server.endpoint)
    file = write_snapshot(tmp_path / "db")
    expired, hidden = (destination.store(file, cluster_id=1, time=NOON + n) for n in (0, 1))
    # A retried upload leaves a second version, and another object's key starts with this one.
    for key in (f"a/{expired.file_name}", f"a/{expired.file_name}.copy"):
        server.client.put_object(Bucket="versioned", Key=key, Body=b"data")
    by_mistake = [f"a/{hidden.file_name}", f"a/{hidden.name}.json"]
    for key in by_mistake:
        server.client.delete_object(Bucket="versioned", Key=key)
    destination.delete(expired)
    assert versions(server, "versioned") == [f"a/{expired.file_name}.copy", *by_mistake]
    destination.remove_incomplete(cluster_id=1, before=NOON + 2)
    assert set(by_mistake) <= set(versions(server, "versioned"))
    assert versions(server, "versioned", "DeleteMarkers") == by_mistake


@pytest.mark.parametrize("server", ["weed"], indirect=True)
@pytest.mark.parametrize("denied", ["versions", "versionId"])
def test_versions_that_may_not_be_deleted_stay_hidden(server, tmp_path, denied) -> None:
    bucket, warnings = f"no-{denied.lower()}", []
    create_versioned_bucket(server, bucket)
    with s3_proxy(server) as proxy:
        proxy.reject = lambda request: 403 if f"?{denied}" in request.path else 0
        destination = open_destination(
            f"s3://{bucket}", s3_endpoint=proxy.endpoint, warn=warnings.append
        )
        destination.delete(
            destination.store(write_snapshot(tmp_path / "db"), cluster_id=1, time=NOON)
        )
        assert destination.backups() == []
    assert len(versions(server, bucket)) == len(warnings) == 2
    assert "allow s3:ListBucketVersions and s3:DeleteObjectVersion" in warnings[0]


def test_a_canceled_upload_leaves_nothing(server, large) -> None:
    calls = iter(range(12))

    def check() -> None:
        if next(calls, None) is None:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        opened(server, "canceled").store(large, cluster_id=1, time=NOON, check=check)
    assert leftovers(server, "canceled") == []


def test_the_remains_of_a_killed_process_are_removed(server) -> None:
    uploading, unverified = (f"killed/{new_name(1, NOON, n)}.db.zst" for n in (1, 2))
    server.client.create_multipart_upload(Bucket=server.bucket, Key=uploading)
    server.client.put_object(Bucket=server.bucket, Key=unverified, Body=b"data")
    destination = opened(server, "killed")
    assert destination.backups() == []
    assert len(leftovers(server, "killed")) == 2
    destination.remove_incomplete(cluster_id=1, before=NOON + 1)
    assert leftovers(server, "killed") == []


def test_the_commands_read_a_bucket(server, tmp_path) -> None:
    destination = opened(server, "cli")
    stored = destination.store(write_snapshot(tmp_path / "db", 4), cluster_id=1, time=NOON)
    url, endpoint = destination.location, f"--s3-endpoint={server.endpoint}"
    assert kvstore("snapshot", "list", url, endpoint).startswith(stored.name)
    assert ", 5, 4, " in kvstore("snapshot", "status", f"{url}/{stored.name}", endpoint)
    restored = kvstore("snapshot", "restore", url, "--latest", endpoint, f"--data-dir={tmp_path}/r")
    assert "Restored revision 5" in restored
    server.client.put_object(Bucket=server.bucket, Key=f"cli/{stored.file_name}", Body=b"other")
    with pytest.raises(CorruptBackupError):
        read_backup(destination, stored)


def test_wrong_settings_are_explained(server, monkeypatch) -> None:
    with pytest.raises(BackupError, match="create the bucket"):
        open_destination("s3://missing/x", s3_endpoint=server.endpoint).backups()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(BackupError, match="check AWS_ACCESS_KEY_ID"):
        opened(server, "x").backups()
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(BackupError, match="no credentials found"):
        opened(server, "x").backups()


@pytest.mark.parametrize("cut", list(Cut))
def test_every_request_survives_a_cut_connection(server, large, tmp_path, cut, monkeypatch) -> None:
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _s: None))
    with s3_proxy(server) as proxy:
        proxy.cut = cut
        destination = open_destination(f"s3://backups/{cut.name}", s3_endpoint=proxy.endpoint)
        stored = destination.store(large, cluster_id=1, time=NOON)
        assert destination.backups() == [stored]
        assert read_backup(destination, stored) == large.read_bytes()
        destination.delete(stored)
        destination.remove_incomplete(cluster_id=1, before=NOON + 1)
    assert leftovers(server, cut.name) == []


def test_a_download_resumes_while_it_makes_progress(server, large) -> None:
    stored = opened(server, "resumed").store(large, cluster_id=1, time=NOON)
    with s3_proxy(server) as proxy:
        destination = open_destination("s3://backups/resumed", s3_endpoint=proxy.endpoint)
        proxy.max_response_bytes = 900_000
        read_backup(destination, stored)
        proxy.max_response_bytes = 0
        with pytest.raises(BackupError, match="cannot read") as caught:
            destination.backups()
    assert type(caught.value) is BackupError  # An outage is not a reason to skip a backup.


def test_a_denied_manifest_is_skipped_but_an_outage_is_not(server, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.extensions.backups.s3._ATTEMPTS", 1)
    file, warnings = write_snapshot(tmp_path / "db"), []
    old, new = (opened(server, "denied").store(file, cluster_id=1, time=NOON + n) for n in (0, 1))
    with s3_proxy(server) as proxy:
        destination = open_destination("s3://backups/denied", s3_endpoint=proxy.endpoint)
        proxy.reject = lambda request: 403 if new.name in request.path else 0
        assert destination.backups(warnings.append) == [old]
        assert new.name in warnings[0]
        assert destination.backups(strict=True) == [old]
        for status in (400, 500):
            proxy.reject = lambda request, status=status: status if new.name in request.path else 0
            assert destination.backups() == [old]  # One bad object must not stop new backups.
            with pytest.raises(BackupError, match=new.name):
                destination.backups(strict=True)
        proxy.reject = lambda request: 503 if new.name in request.path else 0
        with pytest.raises(BackupError, match=new.name):
            destination.backups()


@pytest.mark.parametrize("server", ["rclone"], indirect=True)  # It needs no KMS.
@pytest.mark.parametrize(("sse", "key_id"), [("AES256", ""), ("aws:kms", "alias/backups")])
def test_a_bucket_that_requires_server_side_encryption(server, large, tmp_path, sse, key_id):
    def policy(request) -> int:
        query = request.path.partition("?")[2]
        creates = (request.command, query) in (("PUT", ""), ("POST", "uploads"))
        name = "x-amz-server-side-encryption"
        sent = request.headers.get(name, ""), request.headers.get(f"{name}-aws-kms-key-id", "")
        return 0 if sent == ((sse, key_id) if creates else ("", "")) else 403

    with s3_proxy(server) as proxy, make_cluster(tmp_path) as cluster:
        proxy.reject, (member,) = policy, cluster.servers
        url, endpoint = f"s3://backups/{sse[:3]}", f"--s3-endpoint={proxy.endpoint}"
        save = (f"--endpoints={member.endpoint}", "snapshot", "save", url, endpoint)
        assert "may require --backup-s3-sse" in kvstore(*save, code=1)
        flags = (f"--s3-sse={sse}", f"--s3-sse-kms-key-id={key_id}")
        kvstore(*save, *flags)
        destination = open_destination(
            url, s3_endpoint=proxy.endpoint, s3_sse=sse, s3_sse_kms_key_id=key_id
        )
        destination.store(large, cluster_id=1, time=NOON)
        member.stop()
        member.extra = tuple(
            each.replace("--", "--backup-") for each in (f"--destination={url}", endpoint, *flags)
        )
        member.extra += ("--backup-interval=1s",)
        member.start()
        until(lambda: "scheduled backup saved" in member.log(), "a scheduled backup")


def test_a_server_that_is_not_s3_is_an_error(large, monkeypatch) -> None:
    def send(_session, request) -> AWSResponse:
        body = SimpleNamespace(stream=lambda: [b"<html><body>Welcome</body></html>"])
        return AWSResponse(request.url, 200, {}, body)

    monkeypatch.setattr("botocore.httpsession.URLLib3Session.send", send)
    destination = open_destination("s3://backups", s3_endpoint="http://127.0.0.1:1")
    with pytest.raises(BackupError, match="not from an S3 server"):
        destination.backups()
    with pytest.raises(BackupError, match="not from an S3 server"):
        destination.store(large, cluster_id=1, time=NOON)


def test_an_unreachable_server_is_an_error() -> None:
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    with pytest.raises(BackupError, match="cannot list s3://backups: Could not connect"):
        open_destination("s3://backups", s3_endpoint=endpoint).backups()


@pytest.mark.no_pauses("shortens the read timeout to one second")
def test_a_server_that_freezes_during_an_upload_times_out(server, large, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.extensions.backups.s3._READ_TIMEOUT_S", 1)
    monkeypatch.setattr("kvstore.extensions.backups.s3._CONNECT_TIMEOUT_S", 1)
    monkeypatch.setattr("kvstore.extensions.backups.s3._ATTEMPTS", 1)
    calls = iter(range(12))

    def check() -> None:
        if next(calls, None) is None:
            server.process.send_signal(signal.SIGSTOP)

    try:
        with pytest.raises(BackupError, match="cannot write"):
            opened(server, "frozen").store(large, cluster_id=1, time=NOON, check=check)
    finally:
        server.process.send_signal(signal.SIGCONT)
    assert opened(server, "frozen").backups() == []
