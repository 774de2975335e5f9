"""Without the extras' modules, every command either works or names the extra that it needs."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.ports import free_ports, free_range
from tests.support.preloading import forked_commands
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.process, pytest.mark.integration, pytest.mark.timeout(600)]

HIDE = """
import sys
for name in (
    "envoy xds udpa validate opencensus opentelemetry google.api google.rpc "
    "botocore urllib3 kazoo puresasl httpx requests"
).split():
    sys.modules[name] = None
"""
FILES = {
    "input": "",
    "secrets.key": "A" * 43 + "=",
    "rule.yaml": "apiVersion: networking.istio.io/v1\nkind: DestinationRule\n"
    "metadata: {name: web}\nspec: {host: web}\n",
    "plans.yaml": "plans: {gold: {per_minute: 10}}\n",
    "shared.yaml": "one_envoy: true\nservices: [{service: a, port: 80, mesh: {}}]\n",
}
# A command succeeds, or prints the text after the arrow. Nothing listens on {closed}.
NEED_AN_EXTRA = """
gateway run --listen=127.0.0.1:{free} -> kvstore[mesh]
agent run --service=a --port=80 --mesh -> kvstore[mesh]
agent run --service=a --port=80 --mesh --transparent -> kvstore[mesh]
agent run --config=shared.yaml -> kvstore[mesh]
snapshot list s3://bucket/prefix -> kvstore[s3]
snapshot save s3://bucket/prefix -> kvstore[s3]
serve {serve} --backup-destination=s3://bucket/prefix -> kvstore[s3]
serve {serve} --enable-distributed-tracing -> kvstore[tracing]
import-zookeeper {closed} -> kvstore[zookeeper]
service import --from=zookeeper {closed} -> kvstore[zookeeper]
"""
OTHERS = """
serve {serve} -> ready to serve
local --nodes=1 --once --data=local --base-port={base}
version
completion bash
put a b
get a
history a
config apply /c --file=rule.yaml
config diff /c --file=rule.yaml
config export /c --format=env
config history /c
config show /c
config rollback /c
config delete-history /c
watch a --rev=1 -> PUT
del b
txn -> standard input
compaction 2
secret put a -> is empty
secret get a -> Error
secret list
secret delete a
secret reencrypt
lease grant 60
lease list
lease timetolive 1
lease keep-alive 1
lease revoke 1 -> not found
lock a /bin/true
elect a b -> a/
service namespace create shop
service namespace list
service namespace delete shop
service register web --id=1 --address=127.0.0.1 --port=80
service list
service get web
service explain web 1
service status web 1
service history web
service watch web -> 127.0.0.1
service on-change web -- /bin/echo changed -> changed
service top --count=1
service settings set web --percent=50
service settings get web
service self-preservation show
service self-preservation confirm web
service self-preservation lift web
service import --from=consul http://{closed} --dry-run -> {closed}
mesh lint -f rule.yaml
mesh diff -f rule.yaml -> web
mesh apply -f rule.yaml
mesh get
mesh explain web
mesh wait dr web --timeout=0s -> no status
mesh delete dr web
mesh bootstrap
mesh top --count=1 --interval=10ms
mesh identity web identity --once
mesh ca show
mesh ca rotate
service drain web 1
service deregister web 1
agent run --service=a --port=80 -- /bin/true
agent containers --docker=unix:///{directory}/none --address=127.0.0.1 -> cannot reach
agent kubernetes --kubeconfig=input --register=a -> Error
gateway apply -f plans.yaml
gateway plan set silver --per-minute=5
gateway plan list
gateway key create al --plan=gold
gateway key change al --plan=silver
gateway key rotate al
gateway key list
gateway usage
gateway key revoke al
gateway plan delete gold
member list
member promote 1 -> not found
member update 1 --peer-urls=http://{closed} -> Error
member replace 1 -> no member has
member remove 1 -> not found
move-leader 1 -> Error
endpoint health
endpoint status -w table
endpoint hashkv
alarm list
alarm disarm
defrag
doctor -> n1
check perf --duration=100ms -> Throughput
make-mirror {closed} --command-timeout=1s -> Waiting for the destination
snapshot save backup.db
snapshot status backup.db
snapshot restore-prefix backup.db --prefix=a
snapshot restore backup.db --data-dir=restored
snapshot salvage --data-dir=restored salvaged.db
check --data-dir=restored
cert init --host=localhost
cert user al
cert show certs/user-al.pem
cert revoke certs/user-al.pem
mesh ca import certs/user-al.pem -> Error
role add a
role grant-permission a read a
role get a
role list
role revoke-permission a a
role grant-namespace a read a
role revoke-namespace a a
role grant-service a a
role revoke-service a a
quota set -n a --keys=1
quota list
usage
quota remove -n a
user add al:secret
user passwd al -> empty password
user grant-role al a
user get al
user list
user token create al
user token rotate al
user token list
user token revoke al
user revoke-role al a
user delete al
role delete a
user add root:secret
auth status
auth enable
auth disable --user=root:secret
member add n2 --learner --peer-urls=http://{closed}
"""


def test_the_list_has_every_command():
    lines = [line.split() for line in (NEED_AN_EXTRA + OTHERS).splitlines()]
    for path in forked_commands.leaves():
        assert any(tuple(words[: len(path)]) == path for words in lines), path


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(NEED_AN_EXTRA, id="extras"),
        pytest.param(OTHERS, id="others", marks=pytest.mark.nightly),
    ],
)
def test_commands(tmp_path, lines):
    for name, text in {**FILES, "sitecustomize.py": HIDE}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    closed, free, client, peer, http = free_ports(5)
    serve = (
        f"--data-dir=data --listen-client-urls=http://127.0.0.1:{client} "
        f"--advertise-client-urls=http://127.0.0.1:{client} "
        f"--listen-peer-urls=http://127.0.0.1:{peer} "
        f"--listen-metrics-urls=http://127.0.0.1:{http}"
    )
    script = lines.format(
        closed=f"127.0.0.1:{closed}",
        free=free,
        base=free_range(24),
        serve=serve,
        directory=tmp_path,
    )
    commands = [
        (words.split(), text)
        for words, _, text in (line.partition(" -> ") for line in script.strip().splitlines())
    ]
    search_path = f"{tmp_path}:{Path(__file__).parents[2]}"
    member = ("env", f"PYTHONPATH={search_path}", sys.executable, "-m", "kvstore.cli.main", "serve")
    flags = ["--bcrypt-cost=4", f"--secrets-key-file={tmp_path}/secrets.key"]
    with make_cluster(tmp_path, argv=member, extra=flags) as cluster:
        env = {
            "PYTHONPATH": search_path,
            "PATH": str(tmp_path),  # no Envoy
            "KVSTORE_ENDPOINTS": cluster.servers[0].endpoint,
            "KVSTORE_COMMAND_TIMEOUT": "30s",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        with subprocess.Popen(
            [sys.executable, "-m", forked_commands.__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=tmp_path,
            env=env,
            start_new_session=True,
        ) as runner:
            try:
                results = runner.communicate(json.dumps(commands).encode())[0].splitlines()
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(runner.pid, signal.SIGKILL)
        assert "Traceback" not in cluster.servers[0].log()
    failed = [
        f"{' '.join(words)}: exit code {code}: {output[-400:]}"
        for (words, text), (code, output) in zip(commands, map(json.loads, results), strict=True)
        if (text not in output if text else code)
        or code == -signal.SIGALRM
        or re.search("Traceback|ModuleNotFound|sys.modules|Usage: ", output)
    ]
    assert not failed, "\n".join(failed)
