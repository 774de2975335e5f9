"""The `cert` commands, which create, revoke and inspect TLS certificates."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from kvstore.base.timestamps import format_minute
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import ClientCommand, ClientGroup
from kvstore.model.times import milliseconds
from kvstore.security.pki_directory import (
    CLIENT,
    CLIENTS_AUTHORITY,
    CertificateAction,
    PkiDirectory,
    hosts_of,
)

_DIRECTORY = "certs"
_directory = click.argument(
    "directory",
    default=_DIRECTORY,
    metavar=f"[DIR={_DIRECTORY}]",
    type=click.Path(file_okay=False, path_type=Path),
)
_renew = click.option(
    "--renew", is_flag=True, help="Replace certificates and keys even if they are still valid."
)


class _CertCommand(ClientCommand):
    unsupported_formats = ("table", "fields", "protobuf")


class _CertGroup(ClientGroup):
    command_class = _CertCommand


@click.group(
    cls=_CertGroup,
    examples=(
        "kvstore cert init certs --host=10.0.0.1 --host=10.0.0.2 --host=10.0.0.3",
        "kvstore cert show certs/server.pem",
    ),
)
def cert() -> None:
    """Create, revoke and inspect TLS certificates."""


@cert.command(
    examples=(
        "kvstore cert init",
        "kvstore cert init certs --host=10.0.0.1 --host=10.0.0.2 --host=10.0.0.3",
    )
)
@_directory
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="Host name or IP address of a member (repeatable).  [default: this host's names and "
    "addresses]",
)
@_renew
@click.pass_obj
def init(session: Session, /, directory: Path, hosts: tuple[str, ...], renew: bool) -> None:
    """Create the CAs and the server, peer and client certificates.

    Prints the command that starts a member on each host. If you list both addresses and names,
    each address is a member, and the names are only added to the certificates.

    Running it again adds new hosts and renews certificates that expire within 30 days. The CAs and
    all other certificates are left unchanged.
    """
    from kvstore.security.hosts import LOOPBACK, local_hosts

    pki = PkiDirectory(directory)
    with _file_errors():
        existing = pki.hosts()
        if not (hosts or existing) and sys.stdin.isatty() and session.output_format == "simple":
            hosts = _prompt_for_hosts(local_hosts())
        listed = _normalize(hosts)
        wanted = (*LOOPBACK, *listed) if listed else existing or local_hosts()
        actions = pki.prepare(dict.fromkeys(wanted), renew=renew)
    _print_actions(session, actions)
    if session.output_format == "simple":
        if any(each.done == "renewed" for each in actions):
            click.echo("\nRunning servers load the new files automatically for new connections.")
        # Hosts that are added to others must not be told to start a cluster of their own.
        _print_examples(pki, listed, is_new_cluster=set(existing) <= {*LOOPBACK, *listed})


@cert.command(examples=("kvstore cert user alice", "kvstore cert user root certs"))
@click.argument("name")
@_directory
@_renew
@click.pass_obj
def user(session: Session, /, name: str, directory: Path, renew: bool) -> None:
    """Create a client certificate for a user.

    Members started with --client-cert-auth authenticate the certificate's holder as that user,
    without a password. DIR is the directory created by `cert init`.
    """
    from kvstore.cli.tls_examples import client_example, member_hosts
    from kvstore.security.hosts import local_hosts

    pki = PkiDirectory(directory)
    with _file_errors():
        action = pki.user(name, renew=renew)
        hosts = pki.hosts()
    _print_actions(session, [action])
    if session.output_format == "simple":
        # The default hosts are those of a single member, which listens only on localhost.
        members = member_hosts(() if hosts == local_hosts() else hosts)
        click.echo(f"\n{client_example(pki, action.path.stem, members)}")


@cert.command(examples=("kvstore cert revoke certs/user-alice.pem",))
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.pass_obj
def revoke(session: Session, /, file: Path) -> None:
    """Revoke a certificate, for example after its key was lost or stolen.

    Adds the certificate to the revocation list (CRL) of its CA, which must be in the same
    directory.
    """
    with _file_errors():
        path, authority = PkiDirectory(file.parent).revoke(file)
    if session.output_format == "json":
        _print_json({"file": str(path)})
        return
    flag = "client" if authority == CLIENTS_AUTHORITY else "peer"
    click.echo(
        f"{file} is revoked in {path}\n\nCopy the CRL to every member. Members reload it on "
        f"change if they were started with\n  --{flag}-crl-file={_shell_quote(path)}"
    )


@cert.command(examples=("kvstore cert show certs/server.pem", "kvstore cert show FILE -w json"))
@click.argument(
    "files", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path)
)
@click.pass_obj
def show(session: Session, /, files: tuple[Path, ...]) -> None:
    """Inspect certificates, private keys and certificate revocation lists.

    Shows each certificate's subject, validity period, issuer and matching key. Keys and CAs are
    looked up in the same directory and among the FILE arguments.
    """
    from kvstore.security.certificate_info import explain

    with _file_errors():
        infos = explain(files)
    if session.output_format == "json":
        _print_json(infos)
        return
    click.echo("\n\n".join("\n".join(_describe(each)) for each in infos))


@contextmanager
def _file_errors() -> Iterator[None]:
    from kvstore.security.pem_files import BadFileError

    try:
        yield
    except BadFileError as error:
        raise CliError(str(error)) from None


def _prompt_for_hosts(default: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the hosts that the user enters, or none if the user accepts the default."""
    entered = click.prompt(
        "Host names or IP addresses of the members", default=",".join(default), err=True
    )
    hosts = tuple(entered.replace(",", " ").split())
    return () if hosts == default else hosts


def _normalize(hosts: Sequence[str]) -> list[str]:
    from kvstore.security.certificates import normalize_host

    try:
        return [normalize_host(host) for host in hosts]
    except ValueError as error:
        raise bad_args(str(error)) from None


def _print_json(value: Any) -> None:
    import json

    click.echo(json.dumps(value))


def _print_actions(session: Session, actions: Sequence[CertificateAction]) -> None:
    if session.output_format == "json":
        _print_json([{"file": str(each.path), "done": each.done} for each in actions])
        return
    width = max(len(str(each.path)) for each in actions)
    for each in actions:
        hosts = ", ".join(hosts_of(each.certificate))
        action = "created" if each.done == "made" else each.done
        click.echo(
            f"{action:<7}  {each.path!s:<{width}}  valid until "
            f"{each.certificate.not_valid_after_utc:%Y-%m-%d}{hosts and f', for {hosts}'}"
        )


def _print_examples(pki: PkiDirectory, listed: Sequence[str], is_new_cluster: bool) -> None:
    from kvstore.cli import tls_examples

    if is_new_cluster:
        members = tls_examples.member_hosts(listed)
        click.echo(f"\n{tls_examples.new_cluster_example(pki, members)}")
        click.echo(f"\n{tls_examples.client_example(pki, CLIENT, members)}")
    else:
        click.echo(f"\n{tls_examples.existing_cluster_example(pki)}")


def _shell_quote(path: Path) -> str:
    return shlex.quote(str(path))


# Output of `show`.


def _describe(info: dict[str, Any]) -> Iterator[str]:
    kinds = {
        "certificate": _describe_certificate,
        "authority": _describe_certificate,
        "key": _describe_key,
    }
    title, rows = kinds.get(info["kind"], _describe_crl)(info)
    yield f"{info['file']}: {title}"
    yield from (f"  {name:<10} {value}" for name, value in rows if value is not None)


_Rows = list[tuple[str, str | None]]
"""Names and values. A row whose value is None is omitted."""


def _describe_certificate(info: dict[str, Any]) -> tuple[str, _Rows]:
    title = "certificate"
    if info["kind"] == "authority":
        title = "certificate authority (CA)"
    elif info["uses"]:
        title = f"certificate for {' and '.join(info['uses'])}"
    signer = "itself" if info["selfSigned"] else info["signedBy"]
    if not info["selfSigned"]:
        signer += f" ({info['signerFile'] or 'issuer certificate not found; not verified'})"
    return title, [
        ("name", info["name"]),
        ("hosts", ", ".join(info["hosts"]) if info["hosts"] else None),
        ("from", _format_time(info["notBefore"])),
        ("until", _format_expiry(info)),
        ("signed by", signer),
        ("key", f"{info['keyFile']} matches" if info["keyFile"] else "no matching key found"),
        ("key type", info["keyType"]),
        ("serial", info["serial"]),
        ("SHA-256", info["sha256"]),
    ]


def _describe_key(info: dict[str, Any]) -> tuple[str, _Rows]:
    if info["locked"]:
        return "password-protected private key (servers cannot use it)", []
    warning = f"readable by other users; run: chmod 600 {_shell_quote(Path(info['file']))}"
    return "private key", [
        ("key type", info["keyType"]),
        ("matches", info["certificateFile"] or "no matching certificate found"),
        ("warning", warning if info["readableByOthers"] else None),
    ]


def _describe_crl(info: dict[str, Any]) -> tuple[str, _Rows]:
    return "certificate revocation list (CRL)", [
        ("signed by", f"{info['signedBy']} ({info['signerFile'] or 'not verified'})"),
        ("from", _format_time(info["notBefore"])),
        ("next CRL", _format_expiry(info) if info["notAfter"] else None),
        *(("revoked", each) for each in info["serials"]),
    ]


def _format_time(text: str) -> str:
    return format_minute(milliseconds(text))


def _format_expiry(info: dict[str, Any]) -> str:
    days = info["daysLeft"]
    left = f"{days} days left" if days >= 0 else f"expired {-days} days ago"
    return f"{_format_time(info['notAfter'])} ({left})"
