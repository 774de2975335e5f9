"""Tests for the registration that `kvstore gateway run` creates."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from kvstore.extensions.mesh.cli.gateway import run as command


@pytest.mark.parametrize(
    ("listen", "address"),
    [
        (["10.1.2.3:8080"], "10.1.2.3"),
        (["0.0.0.0:8080"], "127.0.0.1"),
        # A specific address does not expose the wildcard listener's port, so it is not advertised.
        (["0.0.0.0:8080", "10.1.2.3:8081"], "127.0.0.1"),
        (["10.1.2.3:8081", "[::]:8080"], "127.0.0.1"),
    ],
)
def test_advertised_address_serves_all_ports(
    monkeypatch: pytest.MonkeyPatch, listen: list[str], address: str
) -> None:
    """The default is the local address used to reach the cluster."""
    configs = []
    monkeypatch.setattr(command, "run_agent", lambda *_: 0)
    monkeypatch.setattr(command, "AgentConfig", lambda services, **_: configs.extend(services))
    flags = [f"--listen={each}" for each in listen]
    done = CliRunner().invoke(cli, ["--endpoints=127.0.0.1:2379", "gateway", "run", *flags])
    assert done.exit_code == 0, done.output
    assert [each.address for each in configs] == [address]


@pytest.mark.parametrize(
    ("value", "label"),
    [("web", "shop/web"), ("infra/web.v2", "infra/web.v2"), ("", ""), ("/web", ""), ("a/b/c", "")],
)
def test_the_gateway_flag_becomes_a_label(
    monkeypatch: pytest.MonkeyPatch, value: str, label: str
) -> None:
    configs = []
    monkeypatch.setattr(command, "run_agent", lambda *_: 0)
    monkeypatch.setattr(command, "AgentConfig", lambda services, **_: configs.extend(services))
    flags = ["--listen=127.0.0.1:8080", "--namespace=shop", f"--gateway={value}"]
    done = CliRunner().invoke(cli, ["gateway", "run", *flags])
    if label:
        assert [each.metadata for each in configs] == [{"kvstore/gateway": label}]
    else:
        assert done.exit_code != 0
        assert "--gateway" in done.output


@pytest.mark.parametrize(
    ("flags", "published"),
    [
        ("", ()),
        ("--publish=payment --publish=order.bank", ("shop/payment", "bank/order")),
        ("--publish-all", None),
        ("--open", None),
        ("--open --publish=payment", ("shop/payment",)),
    ],
)
def test_a_gateway_with_keys_publishes_nothing_by_default(
    monkeypatch: pytest.MonkeyPatch, flags: str, published: tuple[str, ...] | None
) -> None:
    configs = []
    monkeypatch.setattr(command, "run_agent", lambda *_: 0)
    monkeypatch.setattr(command, "AgentConfig", lambda services, **_: configs.extend(services))
    CliRunner().invoke(cli, f"gateway run --listen=127.0.0.1:8080 --namespace=shop {flags}")
    assert [each.edge.published for each in configs] == [published]
