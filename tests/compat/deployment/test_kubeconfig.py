"""Compares the agent's reading of kubeconfig files with that of the real kubectl."""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.agent.kubernetes.access import load_access
from tests.support.ports import free_ports
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow]

FILES = ("a/config", "b/config", "c/config")
NAMES = ("one", "two")


def kubectl(home: Path, variables: dict[str, str], *args: str) -> subprocess.CompletedProcess[str]:
    command = [require("kubectl"), *args]
    return subprocess.run(
        command, cwd=home, env=variables, input="", capture_output=True, text=True, check=False
    )


def random_config(rng: random.Random, origin: str) -> dict[str, Any]:
    def entries(kind: str, *choices: dict[str, str]) -> list[Any] | None:
        names = rng.sample(NAMES, rng.choice((0, 1, 2, 2)))
        names += names[:1] if rng.random() < 0.03 else []
        return [{"name": name, kind: dict(rng.choice(choices))} for name in names] or None

    server = {"server": f"https://{origin}.invalid"}
    contexts = [{"cluster": c, "user": u} for c in NAMES for u in (*NAMES, "")]
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": rng.choice((*NAMES, "")),
        "contexts": entries("context", *contexts),
        "clusters": entries("cluster", server, server | {"tls-server-name": origin}),
        "users": entries("user", {}, {"token": origin}, {"tokenFile": "token"}, {"as": origin}),
    }


@pytest.mark.timeout(600)
def test_files_are_merged_as_by_kubectl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    outcomes: Counter[bool] = Counter()
    for seed in range(200):
        rng = random.Random(seed)
        for name in (*FILES, ".kube/config"):
            path = tmp_path / name
            path.parent.mkdir(exist_ok=True)
            (path.parent / "token").write_text(f"file-in-{path.parent.name}")
            config = random_config(rng, path.parent.name.strip("."))
            forms = (yaml.safe_dump(config), json.dumps(config, indent="\t"))
            path.write_text(rng.choice(forms) if rng.random() < 0.9 else "")
        listed = rng.choices((*FILES, *FILES, "", "missing"), k=rng.randint(0, 4))
        variables = {"HOME": str(tmp_path), "KUBECONFIG": ":".join(listed)}
        file, context = rng.choice(("", "", "", FILES[0])), rng.choice(("", "", *NAMES))
        args = [f"--kubeconfig={file}", f"--context={context}", "--minify", "--raw", "-o", "json"]
        result = kubectl(tmp_path, variables, "config", "view", *args)
        outcomes[result.returncode == 0] += 1
        if result.returncode:
            with pytest.raises(ValueError, match=r"no entry|not set|duplicate|cannot find"):
                load_access(file, context, variables)
            continue
        view, access = json.loads(result.stdout), load_access(file, context, variables)
        cluster = view["clusters"][0]["cluster"]
        user = view["users"][0]["user"] if view["users"] else {}
        assert access.server == cluster["server"], seed
        assert access.server_name == cluster.get("tls-server-name", ""), seed
        assert dict(access.headers).get("Impersonate-User") == user.get("as"), seed
        if "tokenFile" in user:  # `config view` does not resolve relative paths
            assert access.credentials().startswith("Bearer file-in-"), seed
        else:
            assert access.credentials().removeprefix("Bearer ") == user.get("token", ""), seed
    assert min(outcomes[True], outcomes[False]) >= 40, outcomes


@pytest.mark.parametrize("version", ["v1", "v1beta1"])
def test_plugin_is_run_as_by_kubectl(version: str, tmp_path: Path) -> None:
    """The plugin records its input. Nothing listens at the server's address."""
    version = f"client.authentication.k8s.io/{version}"
    output = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": {"token": "t"}})
    directory, record = tmp_path / "directory", tmp_path / "record"
    directory.mkdir()
    (directory / "plugin").write_text(
        f"""#!/bin/sh
printf '%s\\n' "$KUBERNETES_EXEC_INFO" "$REGION" "$@" > {record}
echo '{output}'
"""
    )
    (directory / "plugin").chmod(0o755)
    plugin = {
        "apiVersion": version,
        "command": "./plugin",
        "args": ["get token", "$HOME"],
        "env": [{"name": "REGION", "value": "eu"}],
        "interactiveMode": "Never",
        "provideClusterInfo": True,
    }
    extension = {"audience": "a", "list": [1, True]}
    cluster = {
        "server": f"https://127.0.0.1:{free_ports(1)[0]}",
        "insecure-skip-tls-verify": True,
        "extensions": [{"name": "client.authentication.k8s.io/exec", "extension": extension}],
    }
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": {"exec": plugin}}],
    }
    (directory / "config").write_text(yaml.safe_dump(config))
    variables = {"HOME": str(tmp_path), "KUBECONFIG": str(directory / "config")}

    def recorded() -> list[Any]:
        request, *rest = filter(None, record.read_text().splitlines())
        record.unlink()
        return [json.loads(request), *rest]

    kubectl(tmp_path, variables, "get", "--raw=/version")
    expected = recorded()
    access = load_access("", "", variables)
    assert access.plugin is not None
    assert asyncio.run(access.plugin.credential()).authorization == "Bearer t"
    assert recorded() == expected
