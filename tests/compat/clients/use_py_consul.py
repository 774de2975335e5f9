"""Exercises py-consul: a service with a TTL check, keys and a lock.

Argument: a member's address. Prints "kill the leader", then waits for a line on stdin that confirms
the kill.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import consul

host, port = sys.argv[1].rsplit(":", 1)
client = consul.Consul(host=host, port=int(port))


def passing_instances(**options):
    """Returns the index and the instances whose checks all pass."""
    return client.health.service("Shop_Web", passing=True, **options)


def wait_for_change(read, index):
    """Runs a blocking query until the index changes. A single query may return early."""
    while True:
        newer, found = read(index=index, wait="30s")
        if newer != index:
            return newer, found


# A service with a TTL check, whose name and ID are not valid host names.
assert client.agent.service.register(
    "Shop_Web",
    service_id="web 1",
    address="10.0.0.1",
    port=8080,
    tags=["blue", "two words"],
    meta={"owner": "Zoë"},
    check=consul.Check.ttl("60s"),
)
index, found = passing_instances()
assert found == [], found
with ThreadPoolExecutor(1) as executor:
    update = executor.submit(wait_for_change, passing_instances, index)
    assert client.agent.check.ttl_pass("service:web 1", "it is ready")
    index, found = update.result()
service = found[0]["Service"]
assert (service["ID"], service["Service"]) == ("web 1", "Shop_Web"), service
assert (service["Address"], service["Port"]) == ("10.0.0.1", 8080), service
assert service["Tags"] == ["blue", "two words"], service
assert service["Meta"] == {"owner": "Zoë"}, service
assert "Shop_Web" in client.catalog.services()[1]
assert "web 1" in client.agent.services()
assert client.health.service("Shop_Web", tag="red")[1] == []

# Keys.
assert client.kv.get("py/missing")[1] is None
assert client.kv.put("py/greeting", "hello", flags=42)
_, pair = client.kv.get("py/greeting")
assert (pair["Value"], pair["Flags"]) == (b"hello", 42), pair
assert client.kv.put("py/greeting", "again", cas=pair["ModifyIndex"])
assert not client.kv.put("py/greeting", "too late", cas=pair["ModifyIndex"])
assert not client.kv.put("py/greeting", "new", cas=0)
assert client.kv.put("py/deep/down", b"\x00\xff")
assert client.kv.get("py/", keys=True, separator="/")[1] == ["py/deep/", "py/greeting"]
assert [each["Value"] for each in client.kv.get("py/", recurse=True)[1]] == [b"\x00\xff", b"again"]
done = client.txn.put([{"KV": {"Verb": "get", "Key": "py/greeting"}}])
assert done["Results"][0]["KV"]["Value"] == "YWdhaW4=", done

# A lock survives a leader failover.
mine, other = (client.session.create(name, ttl=20, lock_delay=0) for name in ("mine", "other"))
assert client.kv.put("py/lock", "mine", acquire=mine)
assert not client.kv.put("py/lock", "other", acquire=other)
print("kill the leader", flush=True)
sys.stdin.readline()
assert client.session.renew(mine)["ID"] == mine
assert client.kv.get("py/lock")[1]["Session"] == mine
assert client.kv.put("py/lock", "", release=mine)
assert client.kv.put("py/lock", "other", acquire=other)
assert client.session.destroy(mine)
assert client.session.destroy(other)
assert "Session" not in client.kv.get("py/lock")[1]
assert client.kv.delete("py/", recurse=True)
assert client.kv.get("py/", recurse=True)[1] is None

# The service stays registered until it is deregistered.
assert passing_instances()[1][0]["Service"]["ID"] == "web 1"
assert client.agent.service.deregister("web 1")
assert not client.agent.service.deregister("web 1")
assert passing_instances()[1] == []
print("py-consul: all passed")
