"""Runs a disposable etcd server on loopback as a reference implementation."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.support.ports import free_ports
from tests.support.time_limits import until, within_s

__all__ = ("Etcd", "etcdctl", "missing", "running_etcd")

_METHODS = {
    "RangeRequest": ("KV/Range", "RangeResponse"),
    "PutRequest": ("KV/Put", "PutResponse"),
    "DeleteRangeRequest": ("KV/DeleteRange", "DeleteRangeResponse"),
    "TxnRequest": ("KV/Txn", "TxnResponse"),
    "CompactionRequest": ("KV/Compact", "CompactionResponse"),
    "LeaseGrantRequest": ("Lease/LeaseGrant", "LeaseGrantResponse"),
    "LeaseRevokeRequest": ("Lease/LeaseRevoke", "LeaseRevokeResponse"),
    "LeaseTimeToLiveRequest": ("Lease/LeaseTimeToLive", "LeaseTimeToLiveResponse"),
    "HashKVRequest": ("Maintenance/HashKV", "HashKVResponse"),
}


class Etcd:
    """A client for the etcd server."""

    def __init__(self, address: str, data: Path, process: subprocess.Popen[bytes]) -> None:
        self.address = address
        self.data = data
        self._process = process
        self._channel = grpc.insecure_channel(address)

    def call(self, request: Any) -> Any:
        """Returns the response message, or (status code, message) for an error."""
        path, response = _METHODS[type(request).__name__]
        method = self._channel.unary_unary(
            f"/etcdserverpb.{path}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=getattr(rpc_pb2, response).FromString,
        )
        try:
            return method(request, timeout=10, wait_for_ready=True)
        except grpc.RpcError as error:
            return error.code().value[0], error.details()

    def stop(self, *, kill: bool = False) -> None:
        """Stops the server. Its data remains until `running_etcd` exits."""
        if kill:
            self._process.kill()
        else:
            self._process.terminate()
        self._process.wait(within_s(10))

    def close(self) -> None:
        self._channel.close()


def missing(binary: str) -> NoReturn:
    """Skips the test, or fails it if all tools are required."""
    message = f"{binary} is not installed (Debian: etcd-server, etcd-client)"
    if os.environ.get("KVSTORE_REQUIRE_ALL") == "1":
        pytest.fail(message)
    pytest.skip(message)


def etcdctl(*words: str, binary: str = "etcdctl") -> str:
    """Runs etcdctl and returns its output. Skips the test if it is not installed."""
    binary = shutil.which(binary) or missing(binary)
    done = subprocess.run(
        [binary, *words],
        env={**os.environ, "ETCDCTL_API": "3"},
        capture_output=True,
        text=True,
        timeout=within_s(60),
        check=False,
    )
    assert done.returncode == 0, (words, done)
    return done.stdout


@contextmanager
def running_etcd(
    backup: Path | None = None, binary: str = "etcd", restoring: str = "etcdctl", *flags: str
) -> Iterator[Etcd]:
    """Runs a single-member etcd, empty or restored from a backup.

    Skips the test if etcd is not installed. Recent versions restore with `etcdutl`.
    """
    binary = shutil.which(binary)
    if binary is None:
        missing("etcd")
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    # Use a RAM disk if available, because nothing here depends on real fsyncs.
    parent = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with TemporaryDirectory(dir=parent) as directory:
        data = f"{directory}/data"
        cluster = ["--data-dir", data, "--name", "judge", "--initial-cluster", f"judge={peer}"]
        cluster += ["--initial-advertise-peer-urls", peer]
        if backup is not None:
            etcdctl("snapshot", "restore", str(backup), *cluster, binary=restoring)
        command = [binary, *cluster, "--log-level", "error", "--listen-peer-urls", peer]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client, *flags]
        with subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            server = Etcd(client.removeprefix("http://"), Path(data), process)
            try:
                until(lambda: _is_serving(server), "etcd responds", 20)
                yield server
            finally:
                server.close()
                server.stop()


def _is_serving(server: Etcd) -> bool:
    response = server.call(rpc_pb2.RangeRequest(key=b"x"))
    # INVALID_ARGUMENT means that authentication is enabled.
    return (
        not isinstance(response, tuple) or response[0] == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    )
