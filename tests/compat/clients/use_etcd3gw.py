"""Exercises OpenStack's client for etcd's JSON API: keys, leases, locks and large watch events.

Arguments: an unused file path and a member's address. Prints "kill the leader", then waits for a
line on stdin that confirms the kill.
"""

import sys
import time

from etcd3gw import exceptions
from etcd3gw.client import Etcd3Client

host, port = sys.argv[2].rsplit(":", 1)
client = Etcd3Client(host=host, port=int(port), api_path=None, timeout=20)


def retry(call):
    """Retries a call for up to 60 seconds, because the library does not retry."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return call()
        except exceptions.Etcd3Exception:
            assert time.monotonic() < deadline
            time.sleep(0.05)


assert client.status()["version"].startswith("3.")
assert client.create("gw/a", "1")
assert not client.create("gw/a", "2")
assert client.replace("gw/a", "1", "2")
assert client.get("gw/a") == [b"2"]
assert [value for value, _ in client.get_prefix("gw/")] == [b"2"]

events, cancel = client.watch_prefix("gw/")
for text in ("small", "x" * 100_000):
    client.put("gw/a", text)
    assert next(events)["kv"]["value"] == text.encode()
cancel()

lock = client.lock("gw", ttl=60)
assert lock.acquire()
assert not client.lock("gw", ttl=60).acquire()
print("kill the leader", flush=True)
sys.stdin.readline()
assert retry(lock.is_acquired)
assert retry(lock.refresh) == 60
assert retry(lock.release)
assert retry(lambda: client.delete("gw/a"))
print("etcd3gw: all passed")
