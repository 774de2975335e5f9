"""Consul's options of `kvstore agent run`: definition files, and those of `local_agent`."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from kvstore.agent.addon import AgentAddon, HostAgent
from kvstore.agent.config import ConfigError, ServiceConfig
from kvstore.cli.agent_runner import logging_to_stderr
from kvstore.cli.context import Session

_LISTENER_OPTIONS = (
    "consul_endpoints",
    "listen_dns",
    "dns_endpoints",
    "node",
    "data_dir",
    "enable_script_checks",
    "host_whitelist",
    "dry_run",
    "wait_for_port",
)


class _DefinitionFiles(AgentAddon):
    options = (
        click.option(
            "--consul-config",
            multiple=True,
            type=click.Path(path_type=Path),
            help="Consul service definition file (JSON or HCL), or a directory of them "
            "(repeatable).",
        ),
        click.option(
            "--listen-consul",
            is_flag=False,
            flag_value="localhost:8500",
            metavar="[ADDRESSES]",
            help="Replace this host's Consul agent, and serve its HTTP API.  [without a value: "
            "localhost:8500]",
        ),
        click.option(
            "--consul-endpoints",
            metavar="URLS",
            help="The members' Consul addresses.  [default: the hosts of --endpoints, with port "
            "8500, or 8501 with TLS]",
        ),
        click.option(
            "--listen-dns",
            is_flag=False,
            flag_value="localhost:8600",
            metavar="[ADDRESSES]",
            help="Forward DNS queries to the members.  [without a value: localhost:8600]",
        ),
        click.option(
            "--dns-endpoints",
            metavar="ADDRESSES",
            help="The members' DNS addresses.  [default: the hosts of --consul-endpoints, with "
            "port 8600]",
        ),
        click.option("--node", help="Consul node name.  [default: node_name, or the host name]"),
        click.option(
            "--data-dir",
            metavar="PATH",
            help="Directory for what is registered through --listen-consul.  [default: data_dir, "
            "or ~/.local/state/kvstore]",
        ),
        click.option(
            "--enable-script-checks",
            is_flag=True,
            help="Let clients of --listen-consul register checks that run commands.",
        ),
        click.option(
            "--host-whitelist",
            metavar="NAMES",
            help="The only host names and addresses that --listen-consul accepts.  [default: all "
            "that are safe from DNS rebinding]",
        ),
        click.option(
            "--dry-run",
            is_flag=True,
            help="Validate the files, tokens and data directory for --listen-consul, and exit.",
        ),
        click.option(
            "--wait-for-port",
            is_flag=True,
            help="Wait until another agent has released the ports, and then take over.",
        ),
    )
    agent_wide_options = ("listen_consul", *_LISTENER_OPTIONS)
    examples = (
        "kvstore agent run --consul-config /etc/consul.d",
        "kvstore agent run --consul-config /etc/consul.d --listen-consul --listen-dns",
    )
    source = "consul_config"
    source_hint = "for Consul's service definitions, use --consul-config"

    def read_services(
        self, value: Any, address: str, warnings: list[str]
    ) -> Sequence[ServiceConfig]:
        from kvstore.extensions.consul.config_files.files import read_definitions
        from kvstore.extensions.consul.config_files.services import registry_services

        found = read_definitions(value)
        services = registry_services(found, address)
        warnings += found.warnings
        return services

    def wants_host_agent(self, options: Mapping[str, Any]) -> bool:
        for name in _LISTENER_OPTIONS:
            if options[name] and not options["listen_consul"]:
                raise ConfigError(f"--{name.replace('_', '-')} requires --listen-consul")
        return bool(options["listen_consul"])

    def host_agent(self, options: Mapping[str, Any], session: Session) -> HostAgent:
        from kvstore.extensions.consul.local_agent import LocalAgent

        agent = LocalAgent(options, session)
        if options["dry_run"]:
            with logging_to_stderr(session, options["log_level"]):
                sys.exit(asyncio.run(agent.dry_run()))
        if options["wait_for_port"]:
            # The files are read again after the wait. Commands would inherit SIG_IGN.
            signal.signal(signal.SIGHUP, lambda *_: None)
            click.echo("ready to take over; waiting for the ports to be free", err=True)
            agent.wait_for_ports()
        return agent


ADDON = _DefinitionFiles()
