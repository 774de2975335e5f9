"""`service import` keeps keys, prepared queries and nodes equal to those of a real Consul."""

import json
import signal
import time
from contextlib import ExitStack
from urllib.parse import quote

import pytest

from kvstore.client import Client, users
from tests.compat.consul.test_acl_import import migration
from tests.support.agents import Agent
from tests.support.consul.real import MANAGEMENT_TOKEN
from tests.support.ports import free_ports
from tests.support.third_party import started
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(300)]


def get(side, path):
    response = side.request("GET", f"/v1/{path}")
    return response.data if response.status == 200 else []


def keys(side):
    return {key: get(side, f"kv/{quote(key)}?raw") for key in get(side, "kv/?keys")}


def write(side, path, value=b"1", method="PUT"):
    response = side.request(method, f"/v1/{path}", value)
    assert response.status == 200, response.body
    return response.data


def register(side, node, address, service, status="passing", **fields):
    check = {"CheckID": "serfHealth", "Name": "Serf", "Status": status}
    side.put("catalog/register", Node=node, Address=address, Service=service, Check=check, **fields)


def test_keys_and_queries_are_synchronized_until_they_change_here(tmp_path):
    with migration(tmp_path) as both:
        source, target, log = both.source, both.target, tmp_path / "import.log"
        ending, releasing = (
            source.put("session/create", Behavior=each)["ID"] for each in ("delete", "release")
        )
        for key in ("a/1", "a/ä ?%", "b/", "mine", "dropped", "locked", "later"):
            write(source, f"kv/{quote(key)}")
        write(source, f"kv/leader?acquire={ending}")
        write(source, f"kv/held?acquire={releasing}")

        def query(side, name, **fields):
            body = {"Name": name, "Service": {"Service": "web"}, **fields}
            return write(side, "query", body, "POST")["ID"]

        web = query(source, "web")
        query(source, "geo-", Template={"Type": "name_prefix_match"}, DNS={"TTL": "5s"})
        query(source, "", Session=ending)
        query(source, "token", Token=MANAGEMENT_TOKEN)
        query(source, "taken")
        query(target, "TAKEN")

        def names():
            return {each["Name"] for each in get(target, "query")}

        assert "keys: 1 left out, 8 copied" in both.run("--keys", "--dry-run", code=1)
        assert (keys(target), names()) == ({}, {"TAKEN"})
        with started(both.command("--keys", "--follow"), log, **both.variables):
            expected = {key: "1" for key in keys(source) if key != "leader"}
            until(lambda: keys(target) == expected, "the first copy")
            until(lambda: names() == {"web", "geo-", "TAKEN"}, "the queries")
            assert get(target, f"query/{web}/execute")["Service"] == "web"

            write(target, "kv/mine", b"here")
            write(target, "kv/dropped", method="DELETE")
            write(target, f"kv/locked?acquire={target.put('session/create')['ID']}")
            for key in ("mine", "dropped", "a/1"):
                write(source, f"kv/{key}", b"2")
            for key in ("locked", quote("a/ä ?%"), "b/"):
                write(source, f"kv/{key}", method="DELETE")
            write(source, f"kv/later?acquire={ending}")
            expected = {"a/1": "2", "mine": "here", "locked": "1", "held": "1"}
            until(lambda: keys(target) == expected, "the changes")
            source.put(f"query/{web}", Name="renamed", Service={"Service": "web"})
            until(lambda: names() == {"renamed", "geo-", "TAKEN"}, "the renamed query")
        text = log.read_text()
        assert text.count("left out  query") == 3 and text.count("left out  leader") == 1
        assert MANAGEMENT_TOKEN not in text

        source.policy("a", "a/", "read")
        output = both.run("--keys", CONSUL_HTTP_TOKEN=source.issue("a")[1])
        assert "kept      held" in output
        assert (keys(target), len(names())) == (expected, 3)

        # No URL can address these keys.
        source.request("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": x}} for x in ("x//y", ".")])
        assert "2 copied" in both.run("--keys", code=1)
        write(source, f"query/{web}", None, "DELETE")
        write(source, "kv/?recurse", None, "DELETE")
        both.run("--keys", code=1)
        assert (keys(target), names()) == ({"mine": "here", "locked": "1"}, {"geo-", "TAKEN"})


def test_copies_survive_a_token_that_loses_permissions(tmp_path):
    with migration(tmp_path) as both:
        source, target, log = both.source, both.target, tmp_path / "import.log"

        def permit(*resources, id_=""):
            rules = "\n".join(f'{each}_prefix "" {{ policy = "read" }}' for each in resources)
            return source.put(f"acl/policy/{id_}".rstrip("/"), Name="import", Rules=rules)["ID"]

        policy = permit("key", "node", "service")
        register(source, "host", "192.0.2.1", {"Service": "web", "Port": 80})
        source.request("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": x}} for x in ("a", "x//y")])
        variables = both.variables | {"CONSUL_HTTP_TOKEN": source.issue("import")[1]}
        with started(both.command("--keys", "--follow"), log, **variables):
            until(lambda: "keys: 2 copied" in log.read_text(), "the keys")
            until(lambda: get(target, "health/service/web"), "the instance")
            write(source, f"kv/a?acquire={source.put('session/create')['ID']}")
            until(lambda: "kept      a" in log.read_text(), "the hidden session")

            permit("service", id_=policy)
            write(source, "kv/b")
            register(source, "host", "192.0.2.1", {"Service": "web", "Port": 81})
            until(lambda: "kept      x//y" in log.read_text(), "the hidden key")
            until(lambda: "kept      web/" in log.read_text(), "the hidden node")
        assert get(target, "kv/?keys") == ["a", "x//y"] and get(target, "health/service/web")


def test_a_node_stays_while_a_session_is_on_it(tmp_path):
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        register(source, "host", "192.0.2.1", {"Service": "web", "Port": 80})
        both.run()
        session = target.put("session/create", Node="host", Checks=[])["ID"]
        source.put("catalog/deregister", Node="host", ServiceID="web")
        both.run("--clean")
        assert [each["Node"] for each in get(target, "catalog/nodes")] == ["host"]
        assert write(target, f"kv/lock?acquire={session}") is True
        target.put(f"session/destroy/{session}")
        both.run()
        assert not get(target, "catalog/nodes")


def test_acl_queries_block_although_their_index_exceeds_the_revision(tmp_path):
    with migration(tmp_path) as both:
        for number in range(20):
            both.target.policy(f"p{number}", "a/")
        index = both.target.request("GET", "/v1/acl/policies").index
        assert index > both.target.request("GET", "/v1/kv/a").index
        started_at = time.monotonic()
        assert both.target.request("GET", f"/v1/acl/policies?index={index}&wait=3s").index == index
        assert time.monotonic() - started_at >= 3
        assert both.target.request("GET", f"/v1/acl/policies?index={index + 1}").index == index


def test_a_user_without_permission_on_marks_still_copies_once(tmp_path):
    with migration(tmp_path) as both:
        write(both.source, "kv/a")
        register(both.source, "host", "192.0.2.1", {"Service": "web", "Port": 80})
        with Client(both.cluster.endpoints, user="root", password="root") as client:
            client.call(users.user_add("importer", "secret"))
            client.call(users.role_add("importer"))
            client.call(users.user_grant_role("importer", "importer"))
            token = client.call(users.token_create("importer"))
            for key in ("/kvstore/services/default/", "/consul/kv/", "/kvstore/consul/notes/"):
                access = {"read": True, "write": True, "prefix": True}
                client.call(users.role_grant_permission("importer", key, **access))
        output = both.run("--keys", KVSTORE_TOKEN=token)
        assert "keys are copied only once" in output and output.count("nodes and their") == 1
        assert keys(both.target) == {"a": "1"} and get(both.target, "health/service/web?passing")


def test_a_host_takes_over_its_copies_and_can_return_to_consul(tmp_path):
    with migration(tmp_path) as both, ExitStack() as stack:
        source, target = both.source, both.target
        services = [{"Service": "web", "Port": 80}, {"Service": "worker"}]
        (tmp_path / "host.json").write_text(
            json.dumps({"services": [{"name": "web", "port": 80}, {"name": "worker"}]})
        )

        def announce(status):
            for each in (*services, {"Service": "forgotten", "Port": 1}):
                register(source, "one", "127.0.0.1", each, status, NodeMeta={"env": "prod"})

        def nodes(service, query=""):
            rows = get(target, f"health/service/{service}?passing{query}")
            return sorted(row["Node"]["Node"] for row in rows)

        def copies():
            with Client(both.cluster.endpoints, user="root", password="root") as client:
                return sum(b"imported_from" in x.value for x in client.scan("/kvstore/services/"))

        def switch():
            agent = Agent(
                tmp_path / "agent",
                both.cluster.endpoints,
                f"--token={target.token}",
                f"--listen-consul={free_ports(1)[0]}",
                f"--consul-endpoints=127.0.0.1:{target.http_port}",
                f"--consul-config={tmp_path / 'host.json'}",
                f"--data-dir={tmp_path / 'state'}",
                "--node=one",
            )
            stack.callback(agent.close)
            return agent

        announce("passing")
        register(source, "two", "127.0.0.1", services[1], NodeMeta={"env": "test"})
        log = tmp_path / "import.log"
        importer = stack.enter_context(started(both.command("--follow"), log, **both.variables))
        until(lambda: nodes("worker", "&node-meta=env:prod") == ["one"], "the metadata")
        register(source, "two", "127.0.0.1", None, NodeMeta={"env": "prod"})
        until(lambda: nodes("worker", "&node-meta=env:prod") == ["one", "two"], "new metadata")

        agent = switch()
        until(lambda: copies() == 1, "only the other host's copy remains")
        assert (nodes("web"), nodes("worker"), nodes("forgotten")) == (["one"], ["one", "two"], [])
        announce("critical")
        agent.send(signal.SIGTERM)
        until(lambda: not nodes("web"), "the agent has left")
        announce("passing")
        until(lambda: nodes("web", "&node-meta=env:prod") == ["one"], "the host has returned")
        until(lambda: copies() == 4, "all its services are copied")

        # The second attempt has a state file, and needs no import.
        importer.send_signal(signal.SIGINT)
        assert importer.wait(30) == 0
        switch()
        until(lambda: copies() == 1, "the agent has replaced the copies")
        assert (nodes("web"), nodes("worker")) == (["one"], ["one", "two"])
        both.run("--clean")
        assert [each["Node"] for each in get(target, "catalog/nodes")] == ["one"]
