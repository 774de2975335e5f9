"""Conversion of Consul's service definition files to the agent's configuration."""

import pytest

from kvstore.agent.config import ConfigError
from kvstore.extensions.consul.checks.states import definitions_of, with_checks, with_maintenance
from kvstore.extensions.consul.config_files.files import read_definitions
from kvstore.extensions.consul.config_files.services import services_of
from kvstore.extensions.consul.model.services import instance_of
from kvstore.model.checks.spec import CommandProbe
from kvstore.model.instances import Status

WEB = 'service {\n  name = "web"\n  port = 80\n  tags = ["é"]\n}\n'


def load(directory, **files):
    for name, content in files.items():
        content = content if isinstance(content, bytes) else content.encode()
        (directory / name.replace("_", ".")).write_bytes(content)
    found = read_definitions([directory])
    return services_of(found, "10.0.0.1"), found.warnings


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_json_and_hcl_as_editors_save_them_give_the_same_service(tmp_path, encoding):
    clean, _ = load(tmp_path, a_hcl=WEB)
    assert load(tmp_path, a_hcl=WEB.replace("\n", "\r\n").encode(encoding))[0] == clean
    as_json = '{\r\n\t"Service": {"Name": "web", "Port": 80, "tags": ["é"], "check": null}}'
    assert load(tmp_path, a_hcl="", b_json=as_json.encode(encoding)) == (clean, [])
    assert (clean[0].service, clean[0].address, clean[0].port) == ("web", "10.0.0.1", 80)


@pytest.mark.parametrize(
    ("name", "text", "tags"),
    [
        ("a_hcl", 'service { name = "db" tags = ["x"] name = "web" tags = ["y"] },', ("x", "y")),
        (
            "a_hcl",
            '{"service": {"name": "db", "tags": ["x"], "name": "web", "tags": ["y"],}}',
            ("x", "y"),
        ),
        (
            "a_json",
            '{"service": {"name": "db", "tags": ["x"], "name": "web", "tags": ["y"]}}',
            ("y",),
        ),
    ],
)
def test_repeated_settings_have_the_same_result_as_in_consul(tmp_path, name, text, tags):
    (web,), (warning,) = load(tmp_path, **{name: text}, b_json="null")
    assert (web.service, web.tags) == ("web", tags)
    assert "using the last value of repeated settings: 'name" in warning


def test_checks_from_other_files_attach_to_their_service_or_to_all(tmp_path):
    (web, db), _ = load(
        tmp_path,
        a_hcl='checks { name = "disk" args = ["df", "/"] interval = "1m" }\n'
        'checks { id = "beat" service_id = "db" ttl = "5s" }',
        b_hcl=WEB + 'services { name = "db" check { tcp = "localhost:5432" interval = "3s" } }',
    )
    assert [(each.name, each.probe, each.timeout_s) for each in web.checks] == [
        ("disk:web", CommandProbe(("df", "/")), 30)
    ]
    assert [each.name for each in db.checks] == ["service:db", "disk:db"]
    assert (web.external_checks, db.external_checks) == ((), ("beat",))


def test_an_object_may_be_written_as_a_list_of_blocks(tmp_path):
    (web,), _ = load(tmp_path, a_hcl='service { name = "web" weights = [{ passing = 3 }] }')
    assert web.weight == 3


def test_check_is_numbered_after_checks_and_a_shared_id_goes_to_the_later_service(tmp_path):
    shared = 'checks { id = "c" tcp = ":1" interval = "1s" }'
    (a, b), warnings = load(
        tmp_path,
        a_hcl=f'service {{ name = "a" port = 80.0 check {{ ttl = "1s" }} {shared} }}',
        b_hcl=f'service {{ name = "b" tagged_addresses = [{{ wan = [{{ port=1 }}] }}] {shared} }}',
    )
    assert (a.port, a.external_checks) == (80, ("service:a:2",))
    assert [each.name for each in (*a.checks, *b.checks)] == ["c:a", "c"]
    assert "takes the check ID" in warnings[0]


def test_every_setting_without_an_effect_is_reported_without_its_value(tmp_path):
    services, warnings = load(
        tmp_path,
        a_hcl=WEB + 'encrypt = "s3cret"\nservices { name = "p" kind = "mesh-gateway" }',
        b_hcl='service { name = "web" port = 81 token = "s3cret" connect { sidecar_service {} }\n'
        'check { ttl = "5s" status = "passing" deregister_critical_service_after = "1m" } }',
        c_bak=WEB,
    )
    assert [each.port for each in services] == [81]
    text = "\n".join(warnings)
    for word in ("encrypt", "mesh-gateway", "c.bak", "token", "connect", "status", "deregister_"):
        assert word in text
    assert "replaces the service with the same ID" in text
    assert "s3cret" not in text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the files define no service"),
        ("service {", r"a\.hcl: invalid HCL"),
        ("service = 1", "service must be an object"),
        ("service { port = 1 }", "name is missing"),
        ('service { name = "a" prot = 1 }', r"a\.hcl: service 'a': unknown field \"prot\""),
        ('service { name = "a" port = 70000 }', "70000"),
        ('service { name = "a" check { http = "http://a/" } }', "Interval must be > 0"),
        ('service { name = "a" check { alias_service = "b" } }', "not supported"),
        (WEB + 'check { id = "c" service_id = "b" ttl = "1s" }', "no file defines a service"),
        ('service { name = "a" check { tcp = ":1" interval = "9s" timeout = 5 } }', "no unit"),
        (WEB + 'check { id = "c" ttl = "1s" }', "set service_id"),
        (WEB + 'checks { id = "c" service_id = "web" ttl = "1s" }' * 2, "duplicate check ID"),
    ],
)
def test_errors_name_the_file_and_the_cause(tmp_path, text, message):
    with pytest.raises(ConfigError, match=message):
        load(tmp_path, a_hcl=text)


def agent_managed(directory):
    (web,), _ = load(
        directory, a_hcl='service { name = "web" check { tcp = ":1" interval = "1s" } }'
    )
    return instance_of({"ID": "web", "Service": "web"}, "10.0.0.1")._replace(extra=web.extra)


def test_registering_through_the_api_drops_the_checks_that_the_agent_ran(tmp_path):
    requested = instance_of({"ID": "web", "Service": "web"}, "10.0.0.1")
    assert definitions_of(with_checks(requested, (), agent_managed(tmp_path), 0)) == []


def test_an_operators_override_is_not_taken_for_past_node_maintenance(tmp_path):
    instance = with_maintenance(agent_managed(tmp_path), "reboot", 0, of_node=True)
    instance = with_maintenance(instance._replace(override=Status.UP), None, 0, of_node=True)
    drained = instance._replace(override=Status.DRAINING)
    assert with_maintenance(drained, None, 0, of_node=True) is drained
