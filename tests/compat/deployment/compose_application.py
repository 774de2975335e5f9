"""Holds a lock, watches a prefix and registers a service, in a container of `test_docker`.

Each line of input names the members that have a quorum. Through those, a separate client writes
until every lease that is not renewed has expired, and then reports as a line of JSON what the
cluster and the application see.
"""

import json
import sys
import threading
import time

from kvstore.client import Client

TTL_S = 10
name, timeout_s = sys.argv[1], float(sys.argv[2])
written, watched = [], []


def watch(changes):
    for event in changes.events():
        watched.append(event.kv.mod_revision)  # noqa: PERF401


def report(observer):
    observer.put(f"{name}/unrenewed", "", lease=observer.lease_grant(TTL_S + 2).id)
    while observer.get(f"{name}/unrenewed"):
        written.append(observer.put(f"{name}/watched", "").header.revision)
        time.sleep(0.5)
    deadline = time.monotonic() + timeout_s
    while watched != written and time.monotonic() < deadline:
        time.sleep(0.1)
    holders = [kv.create_revision for kv in observer.get_prefix(f"{name}/lock")]
    return {
        "holds the lock": lock.held and holders == [token],
        "missed events": len(set(written) - set(watched)),
        "events are in order": watched == sorted(set(watched)),
        "service history": [each.event.event for each in observer.registry.history(name).events],
        "healthy instances": len(list(observer.registry.get_instances(name))),
    }


with Client("n1:2379,n2:2379,n3:2379") as client:
    lock = client.lock(f"{name}/lock", ttl=TTL_S).acquire()
    token = lock.fencing_token
    client.registry.register(name, address="10.0.0.1", port=80, ttl=TTL_S)
    threading.Thread(target=watch, args=(client.watch(f"{name}/watched"),), daemon=True).start()
    print("ready", flush=True)
    for line in sys.stdin:
        with Client(line.strip(), timeout=timeout_s) as observer:
            observer.get(name)  # waits for a leader
            print(json.dumps(report(observer)), flush=True)
