"""Acquires a lock, prints the token, and attempts a guarded write after a line on stdin.

Usage: python -m tests.process.client.lock_owner KIND NAME ENDPOINTS
"""

import sys

from kvstore.client import Client, Put

if __name__ == "__main__":
    kind, name, endpoints = sys.argv[1:]
    client = Client(endpoints)
    lock = getattr(client, kind)(name, *((1,) if kind == "semaphore" else ()), ttl=2)
    lock.acquire()
    print(lock.fencing_token, flush=True)
    sys.stdin.readline()
    print(client.txn().when(lock.guard()).then(Put(name, "old")).commit().succeeded, flush=True)
    lock.lease.wait_lost(10)
    print(lock.lost, flush=True)
