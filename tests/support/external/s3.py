"""Starts a real S3 server (SeaweedFS or rclone) on loopback. For `slow` tests."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.support.tools import require

__all__ = ("AWS_ENVIRONMENT", "S3Server", "s3_server")

_KEY, _SECRET = "test-key", "test-secret"
AWS_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": _KEY,
    "AWS_SECRET_ACCESS_KEY": _SECRET,
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "no_proxy": "127.0.0.1",
}
"""The variables that a client of the server needs."""


@dataclass
class S3Server:
    endpoint: str
    process: subprocess.Popen[bytes]
    client: Any
    """A botocore client."""
    bucket: str = "backups"


@contextmanager
def s3_server(directory: Path, tool: str = "weed") -> Iterator[S3Server]:
    """Runs `weed` or `rclone` with one empty bucket."""
    program = require(tool)
    (directory / "data").mkdir(parents=True)
    [port] = free_ports(1)
    arguments = _weed(directory, port) if tool == "weed" else _rclone(port)
    endpoint = f"http://127.0.0.1:{port}"
    client = botocore.session.Session().create_client(
        "s3",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id=_KEY,
        aws_secret_access_key=_SECRET,
        config=Config(proxies={}, retries={"total_max_attempts": 1}, read_timeout=10),
    )
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            [program, *arguments],
            cwd=directory,
            env=os.environ | AWS_ENVIRONMENT,
            stdout=log,
            stderr=log,
        )
    try:
        server = S3Server(endpoint, process, client)
        until(lambda: _is_writable(server, directory), f"{tool} accepts writes", 60)
        yield server
    finally:
        process.kill()
        process.wait()
        client.close()


def _is_writable(server: S3Server, directory: Path) -> bool:
    assert server.process.poll() is None, (directory / "log").read_text()[-2000:]
    try:
        if not server.client.list_buckets().get("Buckets"):
            server.client.create_bucket(Bucket=server.bucket)
        server.client.put_object(Bucket=server.bucket, Key="probe", Body=bytes(4096))
        server.client.delete_object(Bucket=server.bucket, Key="probe")
    except BotoCoreError, ClientError:
        return False
    return True


def _weed(directory: Path, port: int) -> list[str]:
    credentials = [{"accessKey": _KEY, "secretKey": _SECRET}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [
        f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")
    ]
    ports = zip([*names, "s3.port.grpc"], free_ports(7), strict=True)
    return [
        *("server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *("-master.volumeSizeLimitMB=256", "-volume.max=32", "-volume.minFreeSpace=0"),
        *("-s3", "-s3.config=s3.json", "-s3.ip.bind=127.0.0.1", f"-s3.port={port}"),
        *("-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"),
        *(f"-{name}={number}" for name, number in ports),
    ]


def _rclone(port: int) -> list[str]:
    return [
        *("serve", "s3", "data", f"--addr=127.0.0.1:{port}", f"--auth-key={_KEY},{_SECRET}"),
        *("--config=", "--cache-dir=cache"),
    ]
