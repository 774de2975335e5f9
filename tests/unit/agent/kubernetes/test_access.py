"""Tests for loading kubeconfig files and service accounts."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from kvstore.agent.kubernetes.access import from_file, from_pod, load_access
from kvstore.base.parsing.strict_yaml import DocumentError
from tests.support.certificates import CertificateAuthority

FILE = """\
apiVersion: v1
kind: Config
current-context: here
contexts:
- name: here
  context: {cluster: c, user: u}
- name: by-name
  context: {cluster: other, user: named}
clusters:
- name: c
  cluster: {server: "https://10.0.0.1:6443/", tls-server-name: kubernetes}
- name: other
  cluster: {server: "https://10.0.0.2", insecure-skip-tls-verify: true}
users:
- name: u
  user: {tokenFile: token}
- name: named
  user: {username: ann, password: secret}
- name: helped
  user: {exec: {command: aws}}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "token").write_text("first\n")
    path = tmp_path / "config"
    path.write_text("\ufeff" + FILE.replace("\n", "\r\n"))  # BOM and CRLF, as on Windows
    return path


def test_current_context_is_the_default(file: Path) -> None:
    access = load_access(str(file), "")
    assert (access.server, access.server_name) == ("https://10.0.0.1:6443", "kubernetes")
    assert access.context.verify_mode is ssl.CERT_REQUIRED
    assert access.credentials() == "Bearer first"
    (file.parent / "token").write_text("second\n")
    assert access.credentials() == "Bearer second"


def test_context_is_selected_by_name(file: Path) -> None:
    access = load_access("", "by-name", {"KUBECONFIG": str(file), "KUBERNETES_SERVICE_HOST": "h"})
    assert access.server == "https://10.0.0.2"
    assert access.context.verify_mode is ssl.CERT_NONE
    assert access.credentials() == "Basic YW5uOnNlY3JldA=="


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("current-context: here", "", "current-context is not set"),
        ("cluster: c,", "cluster: x,", "clusters has no entry 'x'"),
        ("user: u}", "user: helped}", r"config:20: users\[2\].user.exec: apiVersion is ''"),
        ("https://10.0.0.1:6443/", "10.0.0.1", "has no server URL"),
        ("https://10.0.0.1:6443/", "https://u:p@10.0.0.1", "must not contain credentials"),
        ("clusters:", "clusters: [", "invalid YAML"),
    ],
)
def test_invalid_kubeconfig_is_reported(file: Path, before: str, after: str, message: str) -> None:
    assert before in FILE
    file.write_text(FILE.replace(before, after, 1))
    with pytest.raises(DocumentError, match=message):
        from_file(file)


def test_a_pod_uses_its_service_account(tmp_path: Path) -> None:
    CertificateAuthority(tmp_path, "ca").file.rename(tmp_path / "ca.crt")
    (tmp_path / "token").write_text("of the pod")
    variables = {"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "443"}
    access = from_pod(variables, tmp_path)
    assert (access.server, access.credentials()) == ("https://[fd00::1]:443", "Bearer of the pod")


def test_first_file_in_kubeconfig_wins(file: Path, tmp_path: Path) -> None:
    first = tmp_path / "first" / "config"
    first.parent.mkdir()
    first.write_text("clusters: [{name: c, cluster: {server: 'https://first'}}]")
    access = load_access("", "", {"KUBECONFIG": f":{tmp_path}/missing:{first}:{file}"})
    assert (access.server, access.server_name) == ("https://first", "")
    assert access.credentials() == "Bearer first", "the path is relative to the user's file"
    with pytest.raises(ValueError, match="names no file"):
        load_access("", "", {"KUBECONFIG": ":"})
